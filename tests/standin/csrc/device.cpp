// Registers a CUDA backend in torch, in place of any that the build has, and exports the C interface that runtime.py loads.
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include "dispatch.h"

namespace standin {

static DeviceIndex or_current(DeviceIndex index) { return index < 0 ? current_device : index; }

static int64_t queue_of(const Stream& stream) { return stream.id() ? stream.id() : stream.device_index(); }

// The ids of torch's own streams and events, which streams.py does not use.
constexpr int64_t POOL_STREAMS = 4;
static std::atomic<int64_t> pool_turn = 0, next_event = int64_t(1) << 40;

struct Guard final : impl::DeviceGuardImplInterface {
    DeviceType type() const override { return kCUDA; }
    DeviceIndex deviceCount() const noexcept override { return device_count; }
    Device getDevice() const override { return {kCUDA, current_device}; }
    void uncheckedSetDevice(Device device) const noexcept override { current_device = or_current(device.index()); }
    void setDevice(Device device) const override {
        TORCH_CHECK(device.index() < device_count, "CUDA error: invalid device ordinal");
        uncheckedSetDevice(device);
    }
    Device exchangeDevice(Device device) const override {
        const Device previous = getDevice();
        setDevice(device);
        return previous;
    }
    Stream getDefaultStream(Device device) const override {
        return Stream(Stream::DEFAULT, {kCUDA, or_current(device.index())});
    }
    Stream getStream(Device device) const override {
        const DeviceIndex index = or_current(device.index());
        return Stream(Stream::UNSAFE, {kCUDA, index}, current_streams[index]);
    }
    Stream exchangeStream(Stream stream) const override {
        const Stream previous = getStream(stream.device());
        current_streams[stream.device_index()] = stream.id();
        return previous;
    }
    // Autograd and futures order their streams with the rest.
    Stream getStreamFromGlobalPool(Device device, bool) const override {
        const DeviceIndex index = or_current(device.index());
        return Stream(Stream::UNSAFE, {kCUDA, index}, (1 + pool_turn++ % POOL_STREAMS) * MAX_DEVICES + index);
    }
    void record(void** event, const Stream& stream, const DeviceIndex, const EventFlag) const override {
        if (*event) discard(int64_t(*event));
        else *event = reinterpret_cast<void*>(next_event++);
        order_after(int64_t(*event), queue_of(stream));
    }
    void block(void* event, const Stream& stream) const override {
        if (event) order_after(queue_of(stream), int64_t(event));
    }
    void destroyEvent(void* event, const DeviceIndex) const noexcept override {
        if (event) discard(int64_t(event));
    }
    bool queryEvent(void* event) const override {
        TORCH_CHECK(!event || host_wait(int64_t(event)), OVERWRITTEN);
        return true;
    }
    bool queryStream(const Stream& stream) const override {
        synchronizeStream(stream);
        return true;
    }
    void synchronizeStream(const Stream& stream) const override { TORCH_CHECK(host_wait(queue_of(stream)), OVERWRITTEN); }
    void recordDataPtrOnStream(const DataPtr& memory, const Stream& stream) const override {
        const auto start = int64_t(memory.get());
        if (memory.get_deleter() == release_device_memory) trace_memory(RECORD_STREAM, queue_of(stream), start, start + 1, 0);
    }
};

struct Hooks : at::CUDAHooksInterface {
    explicit Hooks(at::CUDAHooksArgs) {}
    void init() const override {}
    bool hasCUDA() const override { return true; }
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return true; }
    bool hasPrimaryContext(DeviceIndex) const override { return true; }
    int getNumGPUs() const override { return device_count; }
    DeviceIndex deviceCount() const override { return device_count; }
    DeviceIndex current_device() const override { return standin::current_device; }
    DeviceIndex getCurrentDevice() const override { return standin::current_device; }
    double batchnormMinEpsilonCuDNN() const override { return 0; }
    bool isPinnedPtr(const void* pointer) const override { return is_pinned(pointer); }
    Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
    Allocator* getCUDADeviceAllocator() const override { return &device_allocator; }
    const at::Generator& getDefaultGenerator(DeviceIndex index) const override {
        return default_generators[or_current(index)];
    }
    // The first generator of a device becomes its default: torch_cuda.py creates it for torch.cuda.default_generators.
    at::Generator getNewGenerator(DeviceIndex index) const override {
        auto generator = at::make_generator<DeviceGenerator>(or_current(index));
        if (!getDefaultGenerator(index).defined()) default_generators[or_current(index)] = generator;
        return generator;
    }
};

C10_REGISTER_GUARD_IMPL(CUDA, Guard);

extern "C" {
void standin_initialize(int64_t devices) {
    device_count = devices;
    SetAllocator(kCUDA, &device_allocator, UINT8_MAX);
    // In a CUDA build, the choice of a fused attention and DDP's timer would call the driver.
    at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);
    c10d::TimerRegistry()->Register(kCUDA, [](Device) { return std::unique_ptr<c10d::Timer>(); }, REGISTRY_PREFERRED);
}
void standin_register(const char* op, bool on_device) {
    using torch::CppFunction;
    // torch warns of the first kernel that is replaced.
    struct : WarningHandler {
        void process(const Warning&) override {}
    } silence;
    const WarningUtils::WarningHandlerGuard silenced(&silence);
    static auto* library = new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
    if (on_device) library->impl(op, CppFunction::makeFromBoxedFunction<&run_on_device>());
    else if (!std::strcmp(op, "aten::copy_")) library->impl(op, CppFunction::makeFromBoxedFunction<&run_copy>());
    else library->impl(op, CppFunction::makeFromBoxedFunction<&run_operator>());
}
void standin_set_listener(Listener call) { listener = call; }
int64_t standin_get_device() { return current_device; }
void standin_set_device(int64_t device) { current_device = device; }
int64_t standin_get_stream(int64_t device) { return current_streams[device]; }
void standin_set_stream(int64_t device, int64_t id) { current_streams[device] = id; }
bool standin_complete(int64_t id) { return host_wait(id); }
void standin_order_after(int64_t later, int64_t earlier) { order_after(later, earlier, label_of("a wait")); }
void standin_discard(int64_t id) { discard(id); }
Usage* standin_usage() { return usage; }
bool standin_charge(int64_t device, int64_t bytes) { return charge(device, bytes); }
bool standin_is_pinned(const void* pointer) { return is_pinned(pointer); }
int64_t standin_pinned_bytes() { return pinned_bytes; }
void standin_set_labeller(Labeller call) { set_labeller(call); }
void standin_trace(int64_t kind, int64_t stream, int64_t subject, int64_t label) { trace(kind, stream, subject, label); }
void standin_trace_memory(int64_t kind, int64_t stream, int64_t start, int64_t stop, int64_t label) {
    trace_memory(kind, stream, start, stop, label);
}
void standin_add_cupy_block(int64_t address, int64_t bytes, int64_t stream) { add_block(address, {bytes, stream, true}); }
void standin_remove_block(int64_t address) { remove_block(address); }
int64_t standin_copy_steps(Step* to, int64_t room) { return copy_steps(to, room); }
}

}  // namespace standin

namespace at {
using CUDAHooks = standin::Hooks;
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, c10::REGISTRY_PREFERRED, CUDAHooks)
}  // namespace at
