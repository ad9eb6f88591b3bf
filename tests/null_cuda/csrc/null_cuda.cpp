// A null CUDA runtime, driver and NCCL, so that a real CUDA build of torch and real CuPy run without a GPU.
//
// Device memory is host memory. Kernels are logged, and Python may compute their results. Without values, copies and
// collectives move up to LIMIT bytes. Ranks talk through a shared mapping of the file NULL_CUDA_WIRE. After
// null_mirror(1), every peer is taken to send what this rank sends, so one rank can be timed alone.
#include "cuda.h"
#include "nccl.h"

// -- control from Python
API void null_on_launch(decltype(on_launch) f) { on_launch = f; }

API int null_device_of(const void* p) {
    const Block b = block_of(p);
    return b.kind == 2 ? b.device : -1;
}

API void null_kernel(const char* name, void* stream) {
    if (tracing) note("kernel", stream, 1, 1, strdup(name));
}

API void null_mirror(int on) { mirror = on; }

API void null_trace(int on) {
    if (on) state().log.clear(), state().log.reserve(1 << 18);
    tracing = on;
}

API void null_note(const char* name, void* stream, uint64_t a) { note("mark", stream, a, 0, strdup(name)); }

API void null_dump(const char* path) {
    FILE* f = fopen(path, "w");
    for (auto& r : state().log)
        fprintf(f, "%.7f\t%s\t%lx\t%lu\t%lu\t%s\t%d\t%d\n", r.t, r.kind, r.stream, r.a, r.b, r.name, r.device,
                r.thread);
    fclose(f);
}
