// Runs a kernel. Its threads run one after another. Threads that wait for each other run as fibers.
#pragma once
#include <ucontext.h>

#include "memory.h"

constexpr u32 WARP = 32, MAX_THREADS = 1024, MAX_SHARED_BYTES = 48 << 10, MAX_PARAMETERS = 512;
constexpr u64 SHARED_BYTES = 1 << 20, PARAMETER_BYTES = 8192, STACK_BYTES = 1 << 18;
constexpr u64 SCRATCH_BYTES = SHARED_BYTES + PARAMETER_BYTES + MAX_THREADS * STACK_BYTES;

struct Module {
    void *library;
    int device;
    u64 variables, variable_bytes;
};

struct Function {
    Kernel *kernel;
    Module *module;
};

struct Extent {
    u32 x, y, z;
};

enum FiberState { READY, AT_BARRIER, AT_EXCHANGE, DONE };

struct Fiber {
    void *registers[5];
    FiberState state;
    u32 value;
    bool started;
};

char *const scratch = reserve(SCRATCH_BYTES); // shared memory, then the parameters, then the stacks
char *parameters[MAX_PARAMETERS];
Function *function; // the one that is running
Fiber fibers[MAX_THREADS], *fiber;
void *scheduler[5];
u32 exchanged[MAX_THREADS], barrier_votes;
extern Machine machine;

// --- Fibers. They switch with the compiler's builtins, because swapcontext makes a system call every time.
// `noipa` keeps the compiler from assuming that a register or a variable survives a switch.

__attribute__((noipa, noreturn)) void jump(void **registers) { __builtin_longjmp(registers, 1); }

__attribute__((noipa)) void suspend(FiberState state) {
    fiber->state = state;
    if (!__builtin_setjmp(fiber->registers)) jump(scheduler);
}

u32 threads_per_block() { return machine.ntid[0] * machine.ntid[1] * machine.ntid[2]; }

void set_thread(u32 thread) {
    machine.tid[0] = thread % machine.ntid[0];
    machine.tid[1] = thread / machine.ntid[0] % machine.ntid[1];
    machine.tid[2] = thread / machine.ntid[0] / machine.ntid[1];
    machine.lane = thread % WARP;
}

// A fiber is reused for later blocks and kernels. One fiber runs a complete block if its threads never wait.
void fiber_main() {
    for (;; suspend(DONE)) {
        if (function->kernel->cooperates) {
            function->kernel->run(parameters);
            continue;
        }
        for (u32 thread = 0, count = threads_per_block(); thread < count; thread++) {
            set_thread(thread);
            function->kernel->run(parameters);
        }
    }
}

__attribute__((noipa)) void resume(u32 thread) {
    fiber = &fibers[thread];
    set_thread(thread);
    if (__builtin_setjmp(scheduler)) return;
    if (fiber->started) jump(fiber->registers);
    static ucontext_t start;
    getcontext(&start);
    // The sizes differ so that the tops of the stacks do not all compete for the same cache lines.
    start.uc_stack = {scratch + SCRATCH_BYTES - (thread + 1) * STACK_BYTES, 0, STACK_BYTES - thread % 64 * 64};
    fiber->started = true;
    makecontext(&start, fiber_main, 0);
    setcontext(&start);
}

// --- The services of `Machine`

void trap(int error) {
    persistent_error = error;
    for (Fiber &one : fibers) one.started = false; // They are in the middle of this kernel.
    jump(scheduler);
}

void *checked_address(u64 address, u64 bytes, int write) {
    Module *module = function->module;
    if (address & (bytes - 1)) trap(cudaErrorMisalignedAddress);
    if (on_device((void *)address)) {
        u64 offset = address - device_base;
        bool allocated = offset % PAGE + bytes <= allocated_in_page[offset / PAGE];
        if (offset / ARENA != u64(module->device) || !allocated) trap(cudaErrorIllegalAddress);
        return accessed((void *)address, bytes, write);
    }
    bool is_own = address - u64(scratch) < SCRATCH_BYTES || address - module->variables < module->variable_bytes;
    if (!is_own && !allocation_of((void *)address, bytes)) trap(cudaErrorIllegalAddress);
    return (void *)address;
}

u32 barrier(u32 vote) {
    fiber->value = vote;
    suspend(AT_BARRIER);
    return barrier_votes;
}

const u32 *exchange(u32 value) {
    fiber->value = value;
    suspend(AT_EXCHANGE);
    return exchanged + (fiber - fibers) / WARP * WARP;
}

Machine machine = {{}, {}, {}, {}, 0, 0, scratch, checked_address, barrier, exchange, trap};

// --- Scheduling. The next two functions run when no fiber is ready, so every participant has arrived.

bool complete_exchanges(u32 count) {
    bool any = false;
    for (u32 i = 0; i < count; i++) {
        bool exchanging = fibers[i].state == AT_EXCHANGE;
        exchanged[i] = exchanging ? fibers[i].value : 0;
        if (exchanging) fibers[i].state = READY;
        any |= exchanging;
    }
    return any;
}

bool complete_barrier(u32 count) {
    bool any = false;
    barrier_votes = 0;
    for (u32 i = 0; i < count; i++) {
        if (fibers[i].state != AT_BARRIER) continue;
        fibers[i].state = READY;
        barrier_votes += fibers[i].value;
        any = true;
    }
    return any;
}

void run_block() {
    u32 count = function->kernel->cooperates ? threads_per_block() : 1;
    for (u32 i = 0; i < count; i++) fibers[i].state = READY;
    do {
        for (u32 i = 0; i < count; i++) {
            if (fibers[i].state == READY) resume(i);
            check_persistent_error();
        }
    } while (complete_exchanges(count) || complete_barrier(count));
}

void run_grid(Function *launched, Extent grid, Extent block, const std::vector<std::string> &arguments) {
    function = launched;
    char *next = scratch + SHARED_BYTES;
    for (size_t i = 0; i < arguments.size(); i++) {
        parameters[i] = (char *)memcpy(next, arguments[i].data(), arguments[i].size());
        next += (arguments[i].size() + 15) / 16 * 16;
    }
    memcpy(machine.nctaid, &grid, sizeof grid);
    memcpy(machine.ntid, &block, sizeof block);
    u32 *at = machine.ctaid;
    for (at[2] = 0; at[2] < grid.z; at[2]++)
        for (at[1] = 0; at[1] < grid.y; at[1]++)
            for (at[0] = 0; at[0] < grid.x; at[0]++) run_block();
}

void launch(Function *launched, Extent grid, Extent block, u32 shared_bytes, Stream &stream, char **arguments) {
    if (launched->module->device != current_device || stream.device != current_device)
        throw Failure{cudaErrorInvalidResourceHandle};
    u64 threads = u64(block.x) * block.y * block.z;
    bool valid_grid = grid.x && grid.y && grid.z && grid.x <= INT32_MAX && grid.y <= 65535 && grid.z <= 65535;
    if (!valid_grid || !threads || threads > MAX_THREADS || shared_bytes > MAX_SHARED_BYTES)
        throw Failure{cudaErrorInvalidValue};
    Kernel *kernel = launched->kernel;
    std::vector<std::string> copies;
    for (int i = 0; i < kernel->parameter_count; i++) copies.emplace_back(arguments[i], kernel->parameter_sizes[i]);
    enqueue(stream, kernel->name, [=] { run_grid(launched, grid, block, copies); });
}
