// The null GPUs: their memory, handles and contexts, and the log of all calls.
#pragma once

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <string>
#include <unordered_map>
#include <vector>

#define API extern "C" __attribute__((visibility("default")))

namespace {
long setting(const char* name, long otherwise) { return getenv(name) ? atol(getenv(name)) : otherwise; }

const bool VALUES = setting("NULL_CUDA_VALUES", 0);
const size_t LIMIT = VALUES ? SIZE_MAX : 16 << 10;
const int GPUS = setting("NULL_CUDA_GPUS", 8), PROCESSORS = VALUES ? 1 : 132;  // Few blocks are quick to interpret.
constexpr size_t RING = 16 << 20;
constexpr int MOST = 32;

struct Record {
    double t;
    const char* kind;
    uint64_t stream, a, b;
    const char* name;
    int device, thread;
};

struct Block {
    size_t size;
    int kind, device;
};  // kind is 1 for pinned and 2 for device memory

struct State {
    std::mutex lock;
    std::vector<Record> log;
    std::unordered_map<const void*, const char*> names;
    std::unordered_map<const void*, const void*> modules;
    std::map<char*, Block> blocks;
};

State& state() {
    static State* s = new State;
    return *s;
}

bool tracing = false, mirror = false;
thread_local bool after_collective = false;  // whether this thread has recorded no event since it called NCCL
int me = setting("OMPI_COMM_WORLD_RANK", setting("RANK", 0));
int (*on_launch)(const char* name, const void* module, unsigned grid, unsigned block, void** arguments) = nullptr;
std::atomic<uint64_t> handles{1};
thread_local int device = 0;
std::atomic<unsigned> contexts{0};  // the GPUs on which this process has made a context

struct Config {
    dim3 grid, block;
    size_t shared;
    void* stream;
};

thread_local Config config;

double now() {
    timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + 1e-9 * t.tv_nsec;
}

double cpu() {
    timespec t;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t);
    return t.tv_sec + 1e-9 * t.tv_nsec;
}

void note(const char* kind, const void* stream = nullptr, uint64_t a = 0, uint64_t b = 0, const char* name = "") {
    if (!tracing) return;
    after_collective |= !strncmp(kind, "nccl", 4);
    std::lock_guard<std::mutex> g(state().lock);
    state().log.push_back({cpu(), kind, (uint64_t)stream <= 1 ? 0 : (uint64_t)stream, a, b, name, device, gettid()});
}

void* handle() { return (void*)(0x7000000000ull + (handles++ << 8) + (device << 4)); }

int device_of(const void* handle) { return (uint64_t)handle <= 2 ? device : (uint64_t)handle >> 4 & 15; }

void require(bool holds, const char* rule) {
    if (!holds) fprintf(stderr, "NULL CUDA: %s\n", rule), abort();
}

int allocate(void** p, size_t n, int kind) {
    contexts |= 1u << device;
    *p = mmap(nullptr, n + 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (*p == MAP_FAILED) return cudaErrorMemoryAllocation;
    if (VALUES) memset(*p, 0xFF, n);  // NaN, so that a read of unwritten memory shows
    note(kind == 2 ? "malloc" : "pin", nullptr, n);
    std::lock_guard<std::mutex> g(state().lock);
    state().blocks[(char*)*p] = {n + 4096, kind, device};
    return 0;
}

Block block_of(const void* p) {
    std::lock_guard<std::mutex> g(state().lock);
    auto it = state().blocks.upper_bound((char*)p);
    if (it == state().blocks.begin()) return {};
    --it;
    return (char*)p < it->first + it->second.size ? it->second : Block{};
}

int kind_of(const void* p) { return block_of(p).kind; }

void launched(const void* f, dim3 g, dim3 b, void* stream) {
    auto it = state().names.find(f);
    require(g.x && g.y && g.z && b.x * b.y * b.z <= 1024, "invalid launch");
    require(device_of(stream) == device, "a launch on a stream of another device");
    note("kernel", stream, (uint64_t)g.x * g.y * g.z, b.x * b.y * b.z, it == state().names.end() ? "?" : it->second);
}

int capability() {
    const char* c = getenv("NULL_CUDA_ARCH");
    return c ? atoi(c) : 90;
}
}  // namespace
