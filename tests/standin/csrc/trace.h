// A log of what the devices are asked to do, in the host's order. sanitizer.py gives it logical clocks.
#pragma once

#include <pthread.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <vector>

namespace standin {

// Mirrored by Kind and Step in trace.py, which also has kinds of its own.
enum Kind : int64_t { READ, WRITE, ALLOCATE, FREE, RECORD_STREAM, ORDER, DISCARD, HOST_WAIT };
struct Step {
    int64_t kind, thread, stream, subject, start, stop, label;
};
struct Block {
    int64_t bytes, stream;
    bool cupy;
};

// Returns the number of a name together with the calling line. It takes Python's lock, and is set while tracing.
using Labeller = int64_t (*)(const char* name);
static std::atomic<Labeller> labeller = nullptr;
static auto& steps = *new std::vector<Step>;
static auto& blocks = *new std::map<int64_t, Block>;  // by address
static std::mutex trace_mutex;

static int64_t label_of(const char* name) {
    const Labeller call = labeller;
    return call ? call(name) : 0;
}

static void append(int64_t kind, int64_t stream, int64_t subject, int64_t start, int64_t stop, int64_t label) {
    if (labeller) steps.push_back({kind, int64_t(pthread_self()), stream, subject, start, stop, label});
}

static void trace(int64_t kind, int64_t stream, int64_t subject = 0, int64_t label = 0) {
    if (!labeller) return;
    std::lock_guard lock(trace_mutex);
    append(kind, stream, subject, 0, 0, label);
}

// Logs a use of the addresses from `start` to `stop`, if they are device memory.
static void trace_memory(int64_t kind, int64_t stream, int64_t start, int64_t stop, int64_t label) {
    if (!labeller) return;
    std::lock_guard lock(trace_mutex);
    auto block = blocks.upper_bound(start);
    if (start == stop || block == blocks.begin()) return;
    --block;
    if (start < block->first + block->second.bytes) append(kind, stream, block->first, start, stop, label);
}

static void add_block(int64_t address, Block block) {
    std::lock_guard lock(trace_mutex);
    if (block.bytes && blocks.emplace(address, block).second) append(ALLOCATE, block.stream, address, block.cupy, 0, 0);
}

static void remove_block(int64_t address) {
    std::lock_guard lock(trace_mutex);
    if (blocks.erase(address)) append(FREE, 0, address, 0, 0, 0);
}

// Starts a new log with the blocks that exist, or ends the log if `call` is null.
static void set_labeller(Labeller call) {
    std::lock_guard lock(trace_mutex);
    labeller = call;
    steps = std::vector<Step>();
    for (const auto& [address, block] : blocks) append(ALLOCATE, block.stream, address, block.cupy, 0, 0);
}

// Copies at most `room` steps, and returns the length of the log.
static int64_t copy_steps(Step* to, int64_t room) {
    std::lock_guard lock(trace_mutex);
    std::copy_n(steps.begin(), std::min<int64_t>(room, steps.size()), to);
    return steps.size();
}

}  // namespace standin
