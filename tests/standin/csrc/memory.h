// Device and pinned memory: both are host memory, with per-device accounting and an optional capacity.
#pragma once

#include <c10/core/CPUAllocator.h>
#include <c10/core/Storage.h>

#include <map>
#include <mutex>

#include "trace.h"

namespace standin {
using namespace c10;

constexpr int MAX_DEVICES = 8;
static int device_count = 0;
static thread_local DeviceIndex current_device = 0;
static thread_local int64_t current_streams[MAX_DEVICES];  // 0 is the default stream

// Streams and events share one space of ids, in which the default stream of device d is d.
static int64_t current_queue(int device) { return current_streams[device] ? current_streams[device] : device; }

// Mirrored by Usage in runtime.py.
struct Usage {
    int64_t allocated, peak, capacity;
};
static Usage usage[MAX_DEVICES];
static std::mutex memory_mutex;

// Adds `bytes` (negative to free) to a device's usage. Returns false if that would exceed the capacity.
static bool charge(int device, int64_t bytes) {
    std::lock_guard lock(memory_mutex);
    Usage& used = usage[device];
    if (bytes > 0 && used.allocated + bytes > used.capacity) return false;
    used.allocated += bytes;
    used.peak = std::max(used.peak, used.allocated);
    return true;
}

static Storage host_storage(size_t bytes) { return Storage(Storage::use_byte_size_t(), bytes, GetCPUAllocator()); }

struct Allocation {
    Storage host;
    int device;
    int64_t bytes;
};

static void release_device_memory(void* context) {
    auto* allocation = static_cast<Allocation*>(context);
    charge(allocation->device, -allocation->bytes);
    remove_block(int64_t(allocation->host.data()));
    delete allocation;
}

// Presents host storage as device memory, which is charged to the device until the pointer is freed.
static DataPtr as_device_memory(const Storage& host, Device device) {
    const int index = device.index();
    const int64_t bytes = host.nbytes();
    TORCH_CHECK_WITH(OutOfMemoryError, charge(index, bytes), "CUDA out of memory. Tried to allocate ", bytes,
                     " bytes. GPU ", index, " has a total capacity of ", usage[index].capacity, " bytes, of which ",
                     usage[index].allocated, " are allocated.");
    add_block(int64_t(host.data()), {bytes, current_queue(index), false});
    return {host.mutable_data(), new Allocation{host, index, bytes}, release_device_memory, device};
}

struct DeviceAllocator final : Allocator {
    DataPtr allocate(size_t bytes) override { return as_device_memory(host_storage(bytes), {kCUDA, current_device}); }
    void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }
};

// Objects made with `new` here are never destroyed, because tensors can outlive static destructors.
static auto& pinned_blocks = *new std::map<const char*, size_t>;
static int64_t pinned_bytes = 0;

static bool is_pinned(const void* pointer) {
    std::lock_guard lock(memory_mutex);
    const auto* address = static_cast<const char*>(pointer);
    auto block = pinned_blocks.upper_bound(address);
    if (block == pinned_blocks.begin()) return false;
    --block;
    return address < block->first + block->second;
}

struct PinnedAllocator final : Allocator {
    DataPtr allocate(size_t bytes) override {
        if (!bytes) return {nullptr, Device(kCPU)};
        void* data = GetCPUAllocator()->raw_allocate(bytes);
        std::lock_guard lock(memory_mutex);
        pinned_blocks[static_cast<char*>(data)] = bytes;
        pinned_bytes += bytes;
        return {data, data, release, Device(kCPU)};
    }
    static void release(void* data) {
        std::lock_guard lock(memory_mutex);
        pinned_bytes -= pinned_blocks.extract(static_cast<char*>(data)).mapped();
        GetCPUAllocator()->raw_deallocate(data);
    }
    void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }
};

static auto& device_allocator = *new DeviceAllocator;
static auto& pinned_allocator = *new PinnedAllocator;

}  // namespace standin
