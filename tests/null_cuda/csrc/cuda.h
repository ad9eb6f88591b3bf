// The functions of CUDA's runtime and driver that torch and CuPy call.
#pragma once

#include <set>
#include <utility>

#include "state.h"

// -- the runtime
#define OK(name, ...) API cudaError_t name(__VA_ARGS__)
#define DONE return cudaSuccess

API void** __cudaRegisterFatBinary(void*) {
    static void* h;
    return &h;
}

API void __cudaRegisterFatBinaryEnd(void**) {}

API void __cudaUnregisterFatBinary(void**) {}

API void __cudaRegisterVar() {}

API char __cudaInitModule(void**) { return 1; }

API void __cudaRegisterFunction(void**, const char* host, char*, const char* name) { state().names[host] = name; }

API unsigned __cudaPushCallConfiguration(dim3 g, dim3 b, size_t shared, void* stream) {
    config = {g, b, shared, stream};
    return 0;
}

OK(__cudaPopCallConfiguration, dim3* g, dim3* b, size_t* shared, void* stream) {
    *g = config.grid, *b = config.block, *shared = config.shared, *(void**)stream = config.stream;
    DONE;
}

OK(__cudaGetKernel, const void** kernel, const void* f) {
    *kernel = f;
    DONE;
}

OK(__cudaLaunchKernel, const void* f, dim3 g, dim3 b, void**, size_t, cudaStream_t s) {
    launched(f, g, b, s);
    DONE;
}

OK(cudaLaunchKernel, const void* f, dim3 g, dim3 b, void**, size_t, cudaStream_t s) {
    launched(f, g, b, s);
    DONE;
}

OK(cudaLaunchKernelExC, const cudaLaunchConfig_t* c, const void* f, void**) {
    launched(f, c->gridDim, c->blockDim, c->stream);
    DONE;
}

OK(cudaGetDeviceCount, int* n) {
    *n = GPUS;
    DONE;
}

OK(cudaGetDevice, int* d) {
    *d = device;
    DONE;
}

OK(cudaSetDevice, int d) {
    if (d < 0 || d >= GPUS) return cudaErrorInvalidDevice;
    device = d, contexts |= 1u << d;
    DONE;
}

OK(cudaGetLastError) { DONE; }

OK(cudaPeekAtLastError) { DONE; }

OK(cudaDriverGetVersion, int* v) {
    *v = 13000;
    DONE;
}

OK(cudaRuntimeGetVersion, int* v) {
    *v = 13000;
    DONE;
}

OK(cudaGetDeviceProperties, cudaDeviceProp* p, int d) {
    memset(p, 0, sizeof *p);
    strcpy(p->name, "Null GPU");
    p->major = capability() / 10, p->minor = capability() % 10, p->multiProcessorCount = PROCESSORS, p->warpSize = 32;
    p->totalGlobalMem = 80ull << 30, p->maxThreadsPerBlock = 1024, p->maxThreadsPerMultiProcessor = 2048;
    p->maxGridSize[0] = 0x7FFFFFFF, p->maxGridSize[1] = p->maxGridSize[2] = 65535, p->maxBlocksPerMultiProcessor = 32;
    p->maxThreadsDim[0] = p->maxThreadsDim[1] = 1024, p->maxThreadsDim[2] = 64, p->uuid.bytes[0] = d + 1;
    p->sharedMemPerBlock = 48 << 10, p->sharedMemPerBlockOptin = p->sharedMemPerMultiprocessor = 227 << 10;
    p->regsPerBlock = p->regsPerMultiprocessor = 65536, p->l2CacheSize = 50 << 20, p->unifiedAddressing = 1;
    DONE;
}

OK(cudaDeviceGetAttribute, int* v, cudaDeviceAttr a, int) {
    *v = a == cudaDevAttrComputeCapabilityMajor    ? capability() / 10
         : a == cudaDevAttrComputeCapabilityMinor  ? capability() % 10
         : a == cudaDevAttrMultiProcessorCount     ? PROCESSORS
         : a == cudaDevAttrWarpSize                ? 32
         : a == cudaDevAttrMaxThreadsPerBlock      ? 1024
         : a == cudaDevAttrMaxGridDimX             ? 0x7FFFFFFF
         : a == cudaDevAttrMaxSharedMemoryPerBlock ? 48 << 10
                                                   : 1;
    DONE;
}

OK(cudaDeviceGetPCIBusId, char* id, int n, int d) {
    snprintf(id, n, "0000:%02x:00.0", d);
    DONE;
}

OK(cudaFuncGetAttributes, cudaFuncAttributes* a, const void*) {
    memset(a, 0, sizeof *a);
    a->maxThreadsPerBlock = 1024, a->ptxVersion = a->binaryVersion = 90, a->numRegs = 32;
    DONE;
}

OK(cudaFuncSetAttribute, const void*, cudaFuncAttribute, int) { DONE; }

OK(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, int* n, const void*, int, size_t, unsigned) {
    *n = 4;
    DONE;
}

OK(cudaMemGetInfo, size_t* free_, size_t* total) {
    *free_ = *total = 80ull << 30;
    DONE;
}

OK(cudaMalloc, void** p, size_t n) { return (cudaError_t)allocate(p, n, 2); }

OK(cudaHostAlloc, void** p, size_t n, unsigned) { return (cudaError_t)allocate(p, n, 1); }

OK(cudaFree, void* p) {
    if (p) note("free");
    DONE;
}

OK(cudaFreeHost, void*) { DONE; }

OK(cudaPointerGetAttributes, cudaPointerAttributes* a, const void* p) {
    memset(a, 0, sizeof *a);
    a->type = (cudaMemoryType)kind_of(p), a->device = block_of(p).device, a->devicePointer = (void*)p;
    DONE;
}

OK(cudaMemcpyAsync, void* to, const void* from, size_t n, cudaMemcpyKind, cudaStream_t s) {
    if (n <= LIMIT) memmove(to, from, n);
    if (tracing) {
        static const char* names[] = {"pageable", "pinned", "device"};
        const int a = kind_of(from), b = kind_of(to);
        note(a == 2 && b == 2 ? (block_of(from).device == block_of(to).device ? "d2d" : "p2p")
             : a == 2         ? "d2h"
                              : "h2d",
             s, n, 0, names[a == 2 ? b : a]);
    }
    DONE;
}

OK(cudaMemcpy, void* to, const void* from, size_t n, cudaMemcpyKind k) {
    cudaMemcpyAsync(to, from, n, k, 0);
    note("sync_stream");
    DONE;
}

OK(cudaMemcpyPeerAsync, void* to, int, const void* from, int, size_t n, cudaStream_t s) {
    return cudaMemcpyAsync(to, from, n, cudaMemcpyDefault, s);
}

OK(cudaMemcpyPeer, void* to, int, const void* from, int, size_t n) {
    return cudaMemcpy(to, from, n, cudaMemcpyDefault);
}

OK(cudaDeviceEnablePeerAccess, int, unsigned) { DONE; }

OK(cudaMemset, void* p, int v, size_t n) { return cudaMemsetAsync(p, v, n, 0); }

OK(cudaMemsetAsync, void* p, int v, size_t n, cudaStream_t s) {
    if (n <= LIMIT) memset(p, v, n);
    note("memset", s, n);
    DONE;
}

OK(cudaDeviceSynchronize) {
    note("sync_device");
    DONE;
}

OK(cudaStreamSynchronize, cudaStream_t s) {
    note("sync_stream", s);
    DONE;
}

OK(cudaStreamQuery, cudaStream_t) { DONE; }

OK(cudaDeviceGetStreamPriorityRange, int* low, int* high) {
    *low = 0, *high = -5;
    DONE;
}

OK(cudaStreamCreateWithPriority, cudaStream_t* s, unsigned, int) {
    *s = (cudaStream_t)handle();
    DONE;
}

OK(cudaStreamCreateWithFlags, cudaStream_t* s, unsigned) {
    *s = (cudaStream_t)handle();
    DONE;
}

OK(cudaStreamCreate, cudaStream_t* s) {
    *s = (cudaStream_t)handle();
    DONE;
}

OK(cudaStreamDestroy, cudaStream_t) { DONE; }

OK(cudaStreamGetDevice, cudaStream_t s, int* d) {
    *d = device_of(s);
    DONE;
}

OK(cudaStreamGetFlags, cudaStream_t, unsigned* f) {
    *f = 1;
    DONE;
}

OK(cudaStreamGetPriority, cudaStream_t, int* p) {
    *p = 0;
    DONE;
}

OK(cudaStreamIsCapturing, cudaStream_t, cudaStreamCaptureStatus* s) {
    *s = cudaStreamCaptureStatusNone;
    DONE;
}

OK(cudaStreamGetCaptureInfo, cudaStream_t, cudaStreamCaptureStatus* s, unsigned long long*, cudaGraph_t*,
   const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
    *s = cudaStreamCaptureStatusNone;
    DONE;
}

OK(cudaThreadExchangeStreamCaptureMode, cudaStreamCaptureMode*) { DONE; }

OK(cudaEventCreateWithFlags, cudaEvent_t* e, unsigned) {
    *e = (cudaEvent_t)handle();
    note("event_create");
    DONE;
}

OK(cudaEventCreate, cudaEvent_t* e) { return cudaEventCreateWithFlags(e, 0); }

OK(cudaEventDestroy, cudaEvent_t) { DONE; }

// A real host runs ahead of its GPU. torch omits the wait for a collective that has ended, and so would a replay of the
// trace. The event that follows a mirrored collective therefore stays incomplete while the step is traced.
static auto& ends_of_collectives = *new std::set<cudaEvent_t>;
static std::mutex ends_mutex;

OK(cudaEventRecord, cudaEvent_t e, cudaStream_t s) {
    if (device_of(e) != device_of(s)) return cudaErrorInvalidResourceHandle;
    if (mirror && tracing) {
        std::lock_guard lock(ends_mutex);
        if (std::exchange(after_collective, false)) ends_of_collectives.insert(e);
        else ends_of_collectives.erase(e);
    }
    note("record", s, (uint64_t)e);
    DONE;
}

OK(cudaEventRecordWithFlags, cudaEvent_t e, cudaStream_t s, unsigned) { return cudaEventRecord(e, s); }

OK(cudaStreamWaitEvent, cudaStream_t s, cudaEvent_t e, unsigned) {
    note("wait", s, (uint64_t)e);
    DONE;
}

OK(cudaEventQuery, cudaEvent_t e) {
    if (gettid() == getpid()) note("query", nullptr, (uint64_t)e);
    if (mirror && tracing) {
        std::lock_guard lock(ends_mutex);
        if (ends_of_collectives.count(e)) return cudaErrorNotReady;
    }
    DONE;
}

OK(cudaEventSynchronize, cudaEvent_t e) {
    note("sync_event", nullptr, (uint64_t)e);
    DONE;
}

OK(cudaEventElapsedTime, float* ms, cudaEvent_t, cudaEvent_t) {
    *ms = 0.01f;
    DONE;
}

OK(cudaDeviceCanAccessPeer, int* yes, int, int) {
    *yes = 1;
    DONE;
}

OK(cudaGetDriverEntryPointByVersion, const char* name, void** f, unsigned, unsigned long long,
   cudaDriverEntryPointQueryResult* r) {
    *f = dlsym(nullptr, name);
    if (r) *r = *f ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
    if (!*f) {
        static int (*none)() = [] { return 801; };
        *f = (void*)none;
        if (r) *r = cudaDriverEntryPointSuccess;
    }
    DONE;
}

// -- the driver
API int cuInit(unsigned) { return 100; }  // NVRTC then does without the cache of the driver.

API int cuDriverGetVersion(int* v) {
    *v = 13000;
    return 0;
}

API int cuDeviceGetCount(int* n) {
    *n = GPUS;
    return 0;
}

API int cuDevicePrimaryCtxGetState(int d, unsigned* flags, int* active) {
    *flags = 0, *active = contexts >> d & 1;
    return 0;
}

API int cuCtxGetCurrent(void** c) {
    *c = (void*)0x1000;
    return 0;
}

API int cuCtxSetCurrent(void*) { return 0; }

API int cuCtxGetDevice(int* d) {
    *d = device;
    return 0;
}

API int cuStreamGetCtx(void*, void** c) {
    *c = (void*)0x1000;
    return 0;
}

API int cuGetErrorName(int, const char** s) {
    *s = "null";
    return 0;
}

API int cuGetErrorString(int, const char** s) {
    *s = "not in the null driver";
    return 0;
}

API int cuModuleLoadData(void** m, const void* image) {
    *m = handle();
    note("module_load", nullptr, !memcmp(image, "\177ELF", 4));
    return 0;
}

API int cuModuleUnload(void*) { return 0; }

API int cuModuleGetFunction(void** f, void* m, const char* name) {
    *f = (char*)handle() + 16 * (device_of(m) - device);
    state().names[*f] = strdup(name), state().modules[*f] = m;
    return 0;
}

API int cuFuncGetAttribute(int* v, int, void*) {
    *v = 1024;
    return 0;
}

API int cuLaunchKernel(void* f, unsigned gx, unsigned gy, unsigned gz, unsigned bx, unsigned by, unsigned bz, unsigned,
                       void* s, void** arguments) {
    require(device_of(f) == device, "a kernel that was loaded on another device");
    launched(f, {gx, gy, gz}, {bx, by, bz}, s);
    return on_launch ? on_launch(state().names[f], state().modules[f], gx, bx, arguments) : 0;
}
