// The software device: the functions of CUDA's runtime and driver that CuPy calls, and the controls for tests.
// This is the only translation unit, which keeps the build short.
#include <dlfcn.h>

#include <chrono>

#include "kernels.h"
#include "libraries.h"

constexpr int COMPUTE_CAPABILITY = 8; // The build defines CUDA_VERSION.

extern "C" {

// --- Controls. See bindings.py and control.py.

int (*softgpu_compile)(const char *ptx, char *path);

int softgpu_contexts() { return contexts; }

long softgpu_count(const char *name) {
    std::lock_guard guard(mutex);
    return counts[name];
}

void softgpu_fail(const char *name, int status, long after) {
    std::lock_guard guard(mutex);
    injections[name].push_back({status, after});
}

void softgpu_set_eager(bool value) { eager = value; }

// Finish or drop all queued work, and forget injected and persistent errors.
void softgpu_settle() {
    std::lock_guard guard(mutex);
    injections.clear();
    for (Stream &stream : streams) join(awaited, stream.clock);
    run_until(awaited);
    // `awaited` now includes these clocks. If they stayed, each wait would compare all streams that have ever existed.
    for (Stream &stream : streams) stream.clock = Clock();
    persistent_error = 0;
}

void softgpu_clear_counts() {
    std::lock_guard guard(mutex);
    counts.clear();
}

// --- Errors and versions

const char *cudaGetErrorName(int error) {
#define NAMED(ERROR)                                                                                                   \
    {                                                                                                                  \
        ERROR, #ERROR                                                                                                  \
    }
    static const std::map<int, const char *> names = {NAMED(cudaSuccess),
                                                      NAMED(cudaErrorInvalidValue),
                                                      NAMED(cudaErrorMemoryAllocation),
                                                      NAMED(cudaErrorInitializationError),
                                                      NAMED(cudaErrorInsufficientDriver),
                                                      NAMED(cudaErrorNoDevice),
                                                      NAMED(cudaErrorInvalidDevice),
                                                      NAMED(cudaErrorInvalidPtx),
                                                      NAMED(cudaErrorInvalidResourceHandle),
                                                      NAMED(cudaErrorSymbolNotFound),
                                                      NAMED(cudaErrorNotReady),
                                                      NAMED(cudaErrorIllegalAddress),
                                                      NAMED(cudaErrorAssert),
                                                      NAMED(cudaErrorMisalignedAddress),
                                                      NAMED(cudaErrorLaunchFailure),
                                                      NAMED(cudaErrorNotSupported)};
    return names.count(error) ? names.at(error) : "cudaErrorUnknown";
}

const char *cudaGetErrorString(int) { return "reported by the software device"; }

int cuGetErrorName(int error, const char **text) {
    *text = cudaGetErrorName(error);
    return cudaSuccess;
}

int cuGetErrorString(int error, const char **text) {
    *text = cudaGetErrorString(error);
    return cudaSuccess;
}

int cudaGetLastError() { return persistent_error; }

int cudaDriverGetVersion(int *version) {
    *version = CUDA_VERSION;
    return cudaSuccess;
}

int cudaRuntimeGetVersion(int *version) { return cudaDriverGetVersion(version); }

// --- Devices and contexts

int cudaGetDeviceCount(int *count) {
    return query(__func__, [&] { *count = visible_devices(); });
}

int cudaGetDevice(int *device) {
    return query(__func__, [&] { *device = current_device; });
}

int cuCtxGetDevice(int *device) { return cudaGetDevice(device); }

int cudaDeviceCanAccessPeer(int *can, int, int) {
    return query(__func__, [&] { *can = false; });
}

int cudaDeviceSynchronize() {
    return call(__func__, [&] { await_device(current_device); });
}

// Since CUDA 12, selecting a device creates its context.
int cudaSetDevice(int device) {
    return query(__func__, [&] {
        check_device(device);
        current_device = device;
        use_context();
    });
}

int cuCtxGetCurrent(void **context) {
    return query(__func__, [&] {
        *context = thread_has_context ? &streams[current_device] : nullptr;
    }); // Any address per device serves.
}

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) {
    return query(__func__, [&] {
        check_device(device);
        *flags = 0;
        *active = contexts >> device & 1;
    });
}

int cudaGetDeviceProperties(cudaDeviceProp *properties, int device) {
    return query(__func__, [&] {
        check_device(device);
        *properties = {};
        strcpy(properties->name, "Software device");
        properties->major = COMPUTE_CAPABILITY;
        properties->totalGlobalMem = CAPACITY;
        properties->warpSize = WARP;
        properties->multiProcessorCount = 1;
        properties->maxThreadsPerBlock = MAX_THREADS;
        properties->sharedMemPerBlock = MAX_SHARED_BYTES;
        properties->unifiedAddressing = true;
    });
}

int cudaDeviceGetAttribute(int *value, int attribute, int device) {
    static const std::map<int, int> values = {{cudaDevAttrComputeCapabilityMajor, COMPUTE_CAPABILITY},
                                              {cudaDevAttrWarpSize, WARP},
                                              {cudaDevAttrMultiProcessorCount, 1},
                                              {cudaDevAttrMaxThreadsPerBlock, MAX_THREADS},
                                              {cudaDevAttrMaxBlockDimX, MAX_THREADS},
                                              {cudaDevAttrMaxGridDimX, INT32_MAX},
                                              {cudaDevAttrMaxSharedMemoryPerBlock, MAX_SHARED_BYTES},
                                              {cudaDevAttrUnifiedAddressing, 1}};
    return query(__func__, [&] {
        check_device(device);
        *value = values.count(attribute) ? values.at(attribute) : 0;
    });
}

// --- Memory

int cudaMalloc(void **pointer, size_t bytes) {
    return call(__func__, [&] { *pointer = allocate_on_device(bytes); });
}

int cudaHostAlloc(void **pointer, size_t bytes, unsigned) {
    return call(__func__, [&] { *pointer = allocate_on_host(bytes, cudaMemoryTypeHost); });
}

int cudaMallocManaged(void **pointer, size_t bytes, unsigned) {
    return call(__func__, [&] { *pointer = allocate_on_host(bytes, cudaMemoryTypeManaged); });
}

int cudaFree(void *pointer) {
    return call(__func__, [&] { release(pointer); });
}

int cudaFreeHost(void *pointer) {
    return call(__func__, [&] { release(pointer); });
}

int cudaHostRegister(void *pointer, size_t bytes, unsigned) {
    return call(__func__, [&] { lock_pages(pointer, bytes); });
}

int cudaHostUnregister(void *pointer) {
    return call(__func__, [&] { unlock_pages(pointer); });
}

int cudaMemGetInfo(size_t *free, size_t *total) {
    return call(__func__, [&] {
        *total = CAPACITY;
        *free = CAPACITY - used_bytes[current_device];
    });
}

int cudaPointerGetAttributes(cudaPointerAttributes *attributes, void *pointer) {
    return query(__func__, [&] {
        Allocation *allocation = allocation_of(pointer, 1);
        attributes->type = allocation ? allocation->type : cudaMemoryTypeUnregistered;
        attributes->device = allocation ? allocation->device : cudaInvalidDeviceId;
        attributes->devicePointer = allocation ? pointer : nullptr;
        attributes->hostPointer = on_device(pointer) ? nullptr : pointer;
    });
}

int cudaMemcpy(void *to, void *from, size_t bytes, int kind) {
    return call(__func__, [&] { copy(to, from, bytes, kind, stream_of(nullptr), true); });
}

int cudaMemcpyAsync(void *to, void *from, size_t bytes, int kind, void *stream) {
    return call(__func__, [&] { copy(to, from, bytes, kind, stream_of(stream), false); });
}

int cudaMemcpyPeer(void *to, int to_device, void *from, int from_device, size_t bytes) {
    return call(__func__, [&] {
        await_device(to_device);
        await_device(from_device);
        copy(to, from, bytes, cudaMemcpyDeviceToDevice, stream_of(nullptr), true);
        await_device(current_device);
    });
}

int cudaMemcpyPeerAsync(void *to, int, void *from, int, size_t bytes, void *stream) {
    return cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToDevice, stream);
}

int cudaMemsetAsync(void *to, int value, size_t bytes, void *stream) {
    return call(__func__, [&] { fill(to, value, bytes, stream_of(stream)); });
}

int cudaMemset(void *to, int value, size_t bytes) { return cudaMemsetAsync(to, value, bytes, nullptr); }

// --- Streams

int cudaStreamCreateWithFlags(Stream **stream, unsigned flags) {
    return call(__func__, [&] { *stream = new_stream(flags); });
}

int cudaStreamCreateWithPriority(Stream **stream, unsigned flags, int) {
    return cudaStreamCreateWithFlags(stream, flags);
}

int cudaStreamCreate(Stream **stream) { return cudaStreamCreateWithFlags(stream, cudaStreamDefault); }

int cudaStreamDestroy(void *stream) {
    return query(__func__, [&] { stream_of(stream).destroyed = true; });
}

int cudaStreamGetFlags(void *stream, unsigned *flags) {
    return query(__func__, [&] { *flags = stream_of(stream).non_blocking; });
}

int cudaStreamIsCapturing(void *, int *status) {
    return query(__func__, [&] { *status = cudaStreamCaptureStatusNone; });
}

int cudaStreamSynchronize(void *stream) {
    return query(__func__, [&] { await(frontier(stream_of(stream))); });
}

int cudaStreamQuery(void *stream) {
    return query(__func__, [&] { poll(frontier(stream_of(stream)), stream_of(stream).polls); });
}

int cudaStreamWaitEvent(void *stream, Event *event, unsigned) {
    return query(__func__, [&] {
        check_persistent_error();
        join(stream_of(stream).clock, event->clock);
    });
}

// --- Events

int cudaEventCreateWithFlags(Event **event, unsigned flags) {
    return call(__func__, [&] { *event = new Event{current_device, flags}; });
}

int cudaEventCreate(Event **event) { return cudaEventCreateWithFlags(event, cudaEventDefault); }

int cudaEventDestroy(Event *event) {
    return query(__func__, [&] { delete event; });
}

int cudaEventSynchronize(Event *event) {
    return query(__func__, [&] { await(event->clock); });
}

int cudaEventQuery(Event *event) {
    return query(__func__, [&] { poll(event->clock, event->polls); });
}

int cudaEventRecord(Event *event, void *handle) {
    return call(__func__, [&] {
        Stream &stream = stream_of(handle);
        if (stream.device != event->device) throw Failure{cudaErrorInvalidResourceHandle};
        auto time_ms = event->time_ms = std::make_shared<double>();
        enqueue(stream, "event", [=] {
            auto now = std::chrono::steady_clock::now().time_since_epoch();
            *time_ms = std::chrono::duration<double, std::milli>(now).count();
        });
        event->clock = stream.clock;
    });
}

int cudaEventElapsedTime(float *elapsed_ms, Event *start, Event *end) {
    return query(__func__, [&] {
        if (!start->time_ms || !end->time_ms || (start->flags | end->flags) & cudaEventDisableTiming)
            throw Failure{cudaErrorInvalidResourceHandle};
        if (!*start->time_ms || !*end->time_ms) throw Failure{cudaErrorNotReady};
        *elapsed_ms = *end->time_ms - *start->time_ms;
    });
}

// --- Modules and kernels

int cuModuleLoadData(Module **module, const char *ptx) {
    char path[4096];
    if (softgpu_compile(ptx, path)) return cudaErrorInvalidPtx; // It needs the GIL, so it must not hold our mutex.
    return call(__func__, [&] {
        void *library = dlopen(path, RTLD_NOW);
        if (!library) {
            fprintf(stderr, "softgpu: %s\n", dlerror());
            throw Failure{cudaErrorInvalidPtx};
        }
        *(Machine **)dlsym(library, "machine") = &machine;
        u64 variables = u64(dlsym(library, "variables")), bytes = *(u64 *)dlsym(library, "variable_bytes");
        *module = new Module{library, current_device, variables, bytes};
    });
}

int cuModuleUnload(Module *) { return cudaSuccess; } // Queued kernels and the history of races still refer to it.

int cuModuleGetFunction(Function **found, Module *module, const char *name) {
    return call(__func__, [&] {
        Kernel *kernel = (Kernel *)dlsym(module->library, "kernels");
        while (kernel->name && strcmp(kernel->name, name)) kernel++;
        if (!kernel->name) throw Failure{cudaErrorSymbolNotFound};
        *found = new Function{kernel, module};
    });
}

int cuFuncGetAttribute(int *value, int attribute, Function *) {
    constexpr int MAX_THREADS_PER_BLOCK = 0;
    return call(__func__, [&] { *value = attribute == MAX_THREADS_PER_BLOCK ? MAX_THREADS : 0; });
}

int cuLaunchKernel(Function *launched, u32 grid_x, u32 grid_y, u32 grid_z, u32 block_x, u32 block_y, u32 block_z,
                   u32 shared_bytes, void *stream, char **arguments, void **) {
    Extent grid{grid_x, grid_y, grid_z}, block{block_x, block_y, block_z};
    return call(__func__, [&] { launch(launched, grid, block, shared_bytes, stream_of(stream), arguments); });
}
}
