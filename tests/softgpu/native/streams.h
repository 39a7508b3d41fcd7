// Streams and events. Work is queued, and runs only when the host waits for it or for work that depends on it.
// A missing synchronization therefore gives stale values every time.
#pragma once
#include <functional>
#include <memory>
#include <vector>

#include "state.h"

// A vector clock. For each stream, it holds the id of the last operation that is ordered before a point.
using Clock = std::vector<u32>;

struct Operation {
    u32 id;
    Clock after;
    std::function<void()> work;
};

struct Stream {
    int number, device;
    bool non_blocking;
    Clock clock;
    std::deque<Operation> queue;
    int polls;
    bool destroyed;
};

struct Event {
    int device;
    unsigned flags;
    Clock clock;
    std::shared_ptr<double> time_ms;
    int polls;
};

struct Origin {
    int stream;
    const char *name;
};

constexpr size_t MAX_QUEUED = 1024;  // A real launch also blocks when its stream's queue is full.
constexpr int POLLS_UNTIL_DONE = 50; // Work that the host only polls must finish too.

std::deque<Stream> streams = {{0, 0}, {1, 1}}; // It starts with the null stream of each device.
std::vector<Origin> origins(1);                // by operation id; 0 means no operation
Clock awaited;                                 // what the host has waited for
Operation *running;
bool eager; // whether work runs at once, which exposes a host buffer that is overwritten too early

u32 position(const Clock &clock, size_t stream) { return stream < clock.size() ? clock[stream] : 0; }

void join(Clock &into, const Clock &from) {
    into.resize(std::max(into.size(), from.size()));
    for (size_t i = 0; i < from.size(); i++) into[i] = std::max(into[i], from[i]);
}

bool has_work_before(const Stream &stream, const Clock &clock) {
    return !stream.queue.empty() && stream.queue.front().id <= position(clock, stream.number);
}

void run_until(const Clock &clock);

void run_next(Stream &stream) {
    Operation operation = std::move(stream.queue.front());
    stream.queue.pop_front();
    run_until(operation.after);
    if (persistent_error) return;
    running = &operation;
    try {
        occur(std::string("run ") + origins[operation.id].name);
        operation.work();
    } catch (Failure failure) {
        persistent_error = failure.status;
    }
}

void run_until(const Clock &clock) {
    for (size_t number = 0; number < clock.size(); number++)
        while (clock[number] && has_work_before(streams[number], clock)) run_next(streams[number]);
}

void await(const Clock &clock) {
    run_until(clock);
    join(awaited, clock);
    check_persistent_error();
}

void await_device(int device) {
    Clock all;
    for (Stream &stream : streams)
        if (stream.device == device) join(all, stream.clock);
    await(all);
}

void poll(const Clock &clock, int &polls) {
    bool pending = false;
    for (size_t number = 0; number < clock.size(); number++) pending |= has_work_before(streams[number], clock);
    if (pending && ++polls < POLLS_UNTIL_DONE) throw Failure{cudaErrorNotReady};
    polls = 0;
    await(clock);
}

Stream *new_stream(unsigned flags) {
    return &streams.emplace_back(Stream{int(streams.size()), current_device, bool(flags & cudaStreamNonBlocking)});
}

// The null stream and the per-thread stream have fixed handles, whose meaning depends on the calling thread.
Stream &stream_of(void *handle) {
    if (!handle || handle == cudaStreamLegacy) return streams[current_device];
    if (handle == cudaStreamPerThread) {
        thread_local Stream *own[DEVICES];
        if (!own[current_device]) own[current_device] = new_stream(cudaStreamDefault);
        return *own[current_device];
    }
    Stream &stream = *(Stream *)handle;
    if (stream.destroyed) throw Failure{cudaErrorInvalidResourceHandle};
    return stream;
}

// Return what the stream's next operation waits for. The null stream and the blocking streams wait for each other.
const Clock &frontier(Stream &stream) {
    if (stream.number < DEVICES) {
        for (Stream &other : streams)
            if (other.device == stream.device && !other.non_blocking) join(stream.clock, other.clock);
    } else if (!stream.non_blocking) {
        join(stream.clock, streams[stream.device].clock);
    }
    return stream.clock;
}

void enqueue(Stream &stream, const char *name, std::function<void()> work) {
    occur(std::string("queue ") + name);
    frontier(stream);
    join(stream.clock, awaited);
    u32 id = origins.size();
    origins.push_back({stream.number, name});
    stream.clock.resize(streams.size());
    stream.clock[stream.number] = id;
    stream.queue.push_back({id, stream.clock, work});
    if (eager || stream.queue.size() > MAX_QUEUED) run_next(stream);
}
