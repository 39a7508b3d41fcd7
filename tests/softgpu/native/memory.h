// Device memory, page-locked memory, copies, and the detection of races between streams.
// A device address is never mapped, so the host gets a segmentation fault on it. Its value is stored in `backing`.
#pragma once
#include <sys/mman.h>

#include <cstdio>
#include <cstring>
#include <set>

#include "streams.h"

constexpr u64 CAPACITY = 4ull << 30; // the memory of each device
constexpr u64 ARENA = 1ull << 36;    // the addresses of each device, which are never reused
constexpr u64 PAGE = 4096;
constexpr u64 CELL = 2; // Races are tracked for this many bytes together.

struct Allocation {
    u64 bytes;
    int device;
    cudaMemoryType type;
    bool registered; // The program owns the memory, and has only locked it.
};

struct LastUse {
    u32 write, read;
}; // operation ids

char *reserve(u64 bytes, int access = PROT_READ | PROT_WRITE) {
    return (char *)mmap(nullptr, bytes, access, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
}

const u64 device_base = u64(reserve(DEVICES * ARENA, PROT_NONE));
char *const backing = reserve(DEVICES * ARENA);
LastUse *const last_uses = (LastUse *)reserve(DEVICES * ARENA / CELL * sizeof(LastUse));
u16 *const allocated_in_page = (u16 *)reserve(DEVICES * ARENA / PAGE * sizeof(u16));
std::map<u64, Allocation> allocations; // by address
u64 next_offset[DEVICES], used_bytes[DEVICES];

bool on_device(const void *pointer) { return u64(pointer) - device_base < DEVICES * ARENA; }

// Return the allocation that contains the complete range, if any.
Allocation *allocation_of(const void *pointer, u64 bytes) {
    auto found = allocations.upper_bound(u64(pointer));
    if (found == allocations.begin()) return nullptr;
    --found;
    return u64(pointer) - found->first + bytes <= found->second.bytes ? &found->second : nullptr;
}

// --- Races

bool precedes_running(u32 id) { return position(running->after, origins[id].stream) >= id; }

// Count each pair of operations once, and print each kind of pair once.
__attribute__((cold, noinline)) void report_race(u32 earlier, bool earlier_writes, bool writes) {
    static std::pair<u32, u32> last_pair;
    static std::set<std::string> printed;
    if (last_pair == std::pair(earlier, running->id)) return;
    last_pair = {earlier, running->id};
    counts["race"]++;
    std::string text = std::string(origins[running->id].name) + (writes ? " writes" : " reads") + " memory that " +
                       origins[earlier].name + (earlier_writes ? " writes" : " reads") + " on another stream";
    if (!printed.insert(text).second && !getenv("SOFTGPU_RACE_LOG")) return;
    fprintf(stderr, "softgpu: race: %s\n", text.c_str());
    // Tests read this file, so that they also notice a race in a child process.
    if (const char *path = getenv("SOFTGPU_RACE_LOG")) {
        if (FILE *log = fopen(path, "a")) {
            fprintf(log, "%s\n", text.c_str());
            fclose(log);
        }
    }
}

// Record an access by the running operation, and return the host address of the values.
char *accessed(const void *pointer, u64 bytes, bool write) {
    if (!on_device(pointer)) return (char *)pointer;
    u64 offset = u64(pointer) - device_base;
    LastUse *end = last_uses + (offset + bytes + CELL - 1) / CELL;
    for (LastUse *use = last_uses + offset / CELL; use < end; use++) {
        if (!precedes_running(use->write)) report_race(use->write, true, write);
        if (write && !precedes_running(use->read)) report_race(use->read, false, write);
        if (write)
            *use = {running->id, 0};
        else
            use->read = running->id;
    }
    return backing + offset;
}

// Like `accessed`, for a library call on `device`. The devices have no peer access.
char *accessed_from(int device, const void *pointer, u64 bytes, bool write) {
    Allocation *allocation = allocation_of(pointer, bytes);
    if (!allocation || (allocation->type == cudaMemoryTypeDevice && allocation->device != device))
        throw Failure{cudaErrorIllegalAddress};
    return accessed(pointer, bytes, write);
}

// --- Allocation. New memory has all bits set, so a float that was never written is NaN.

void *allocate_on_device(u64 bytes) {
    int device = current_device;
    u64 span = (bytes / PAGE + 2) * PAGE; // An unallocated page follows each allocation.
    if (bytes > CAPACITY - used_bytes[device] || next_offset[device] + span > ARENA)
        throw Failure{cudaErrorMemoryAllocation};
    if (!bytes) return nullptr;
    u64 offset = device * ARENA + next_offset[device];
    for (u64 done = 0; done < bytes; done += PAGE)
        allocated_in_page[(offset + done) / PAGE] = std::min(PAGE, bytes - done);
    memset(backing + offset, 0xFF, bytes);
    next_offset[device] += span;
    used_bytes[device] += bytes;
    counts["device bytes"] += bytes;
    allocations[device_base + offset] = {bytes, device, cudaMemoryTypeDevice};
    return (void *)(device_base + offset);
}

void *allocate_on_host(u64 bytes, cudaMemoryType type) {
    if (!bytes) return nullptr;
    char *pointer = reserve(bytes);
    if (pointer == MAP_FAILED) throw Failure{cudaErrorMemoryAllocation};
    memset(pointer, 0xFF, bytes);
    allocations[u64(pointer)] = {bytes, current_device, type};
    counts["page-locked bytes"] += bytes;
    return pointer;
}

void lock_pages(void *pointer, u64 bytes) {
    if (!pointer || !bytes || on_device(pointer)) throw Failure{cudaErrorInvalidValue};
    auto next = allocations.lower_bound(u64(pointer));
    if (allocation_of(pointer, 1) || (next != allocations.end() && next->first < u64(pointer) + bytes))
        throw Failure{cudaErrorHostMemoryAlreadyRegistered};
    allocations[u64(pointer)] = {bytes, current_device, cudaMemoryTypeHost, true};
    counts["page-locked bytes"] += bytes;
}

void unlock_pages(void *pointer) {
    auto found = allocations.find(u64(pointer));
    if (found == allocations.end() || !found->second.registered) throw Failure{cudaErrorHostMemoryNotRegistered};
    await_device(found->second.device); // CUDA may do so too.
    counts["unlocked bytes"] += found->second.bytes;
    allocations.erase(found);
}

void release(void *pointer) {
    if (!pointer) return;
    auto found = allocations.find(u64(pointer));
    if (found == allocations.end() || found->second.registered) throw Failure{cudaErrorInvalidValue};
    Allocation allocation = found->second;
    await_device(allocation.device); // CUDA does so too.
    allocations.erase(found);
    if (!on_device(pointer)) {
        counts["unlocked bytes"] += allocation.bytes;
        munmap(pointer, allocation.bytes);
        return;
    }
    u64 offset = u64(pointer) - device_base, pages = (allocation.bytes + PAGE - 1) / PAGE;
    memset(allocated_in_page + offset / PAGE, 0, pages * sizeof(u16));
    used_bytes[allocation.device] -= allocation.bytes;
    counts["freed device bytes"] += allocation.bytes;
    madvise(backing + offset, pages * PAGE, MADV_DONTNEED);
    madvise(last_uses + offset / CELL, pages * PAGE / CELL * sizeof(LastUse), MADV_DONTNEED);
}

// --- Copies. They block as little as "API synchronization behavior" in CUDA's documentation allows.

void copy(void *to, const void *from, size_t bytes, int kind, Stream &stream, bool synchronous) {
    if (!bytes) return;
    bool to_device = on_device(to), from_device = on_device(from);
    bool to_pageable = !allocation_of(to, bytes), from_pageable = !allocation_of(from, bytes);
    bool says_to_host = kind == cudaMemcpyHostToHost || kind == cudaMemcpyDeviceToHost;
    bool says_from_host = kind == cudaMemcpyHostToHost || kind == cudaMemcpyHostToDevice;
    if ((to_device && (to_pageable || says_to_host)) || (from_device && (from_pageable || says_from_host)))
        throw Failure{cudaErrorInvalidValue};
    if (to_pageable || from_pageable) occur("pageable copy");
    const char *name = !to_device ? "download" : from_device ? "device copy" : "upload";
    if (from_pageable) { // Pageable memory is read at once, but its values may reach the device later.
        if (synchronous) await(frontier(stream));
        auto staged = std::make_shared<std::string>((const char *)from, bytes);
        enqueue(stream, name, [=] { memcpy(accessed(to, bytes, true), staged->data(), bytes); });
        if (!to_device) await(stream.clock);
        return;
    }
    enqueue(stream, name, [=] {
        char *source = accessed(from, bytes, false);
        memmove(accessed(to, bytes, true), source, bytes);
    });
    if (to_pageable || (synchronous && !(to_device && from_device))) await(stream.clock);
}

void fill(void *to, int value, size_t bytes, Stream &stream) {
    if (bytes && !allocation_of(to, bytes)) throw Failure{cudaErrorInvalidValue};
    enqueue(stream, "memset", [=] { memset(accessed(to, bytes, true), value, bytes); });
}
