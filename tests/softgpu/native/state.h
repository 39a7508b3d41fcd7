// The state of the process, the counters and injected errors of tests, and the wrapper of every entry point.
#pragma once
#include <pthread.h>

#include <cstdlib>
#include <deque>
#include <map>
#include <mutex>
#include <string>

#include "driver_types.h"
#include "machine.h"

constexpr int DEVICES = 2;

// An operation fails by throwing this. The runtime and the driver use the same numbers for the errors that occur here.
struct Failure {
    int status;
};

std::recursive_mutex mutex; // Every entry point holds it, so only one thread runs device work at a time.
int persistent_error;       // a kernel's error, which every later call returns
bool forked;                // A forked process cannot use its parent's contexts.
int contexts;               // a bit for each device on which the process has a context
thread_local int current_device;
thread_local bool thread_has_context;

// --- Counters and injected errors

struct Injection {
    int status;
    long remaining;
};

std::map<std::string, long> counts;
std::map<std::string, std::deque<Injection>> injections;

// Count an occurrence of `name`, and throw if a test has injected an error for it.
void occur(const std::string &name) {
    counts[name]++;
    auto found = injections.find(name);
    if (found == injections.end() || found->second.empty()) return;
    Injection &next = found->second.front();
    if (next.remaining-- > 0) return;
    Failure failure{next.status};
    found->second.pop_front();
    throw failure;
}

// --- Devices

// Only the length of CUDA_VISIBLE_DEVICES matters, because the devices are alike. An invalid entry ends the list.
int count_visible_devices() {
    const char *list = getenv("CUDA_VISIBLE_DEVICES");
    if (!list) return DEVICES;
    int count = 0;
    char *end;
    while (count < DEVICES && isdigit(*list) && strtol(list, &end, 10) < DEVICES) {
        count++;
        list = end + (*end == ',');
    }
    return count;
}

// CUDA reads the variable once, at the first call. That is also when forking starts to matter.
int visible_devices() {
    static const int count = [] {
        auto in_child = [] {
            new (&mutex) std::recursive_mutex;
            forked = true;
        };
        pthread_atfork([] { mutex.lock(); }, [] { mutex.unlock(); }, in_child);
        return count_visible_devices();
    }();
    return count;
}

void check_device(int device) {
    if (device < 0 || device >= visible_devices()) throw Failure{cudaErrorInvalidDevice};
}

void use_context() {
    contexts |= 1 << current_device;
    thread_has_context = true;
    counts["use device " + std::to_string(current_device)]++;
}

// --- Entry points

// Run the body of an entry point that creates no context, and return its status.
template <class Body> int query(const char *name, Body body) {
    std::lock_guard guard(mutex);
    if (!visible_devices()) return cudaErrorNoDevice;
    if (forked) return cudaErrorInitializationError;
    try {
        occur(name);
        body();
    } catch (Failure failure) {
        return failure.status;
    }
    return cudaSuccess;
}

void check_persistent_error() {
    if (persistent_error) throw Failure{persistent_error};
}

// Run the body of an entry point that needs a context on the current device, and return its status.
template <class Body> int call(const char *name, Body body) {
    return query(name, [&] {
        check_persistent_error();
        use_context();
        body();
    });
}
