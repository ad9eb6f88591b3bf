// The CUDA kernel of every operator: check CUDA's rules, then run the CPU kernel on the same memory.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include <atomic>
#include <set>

#include "streams.h"

namespace standin {
using at::Tensor;

// Set only while a test records activity, so that other runs never call back into Python.
using Listener = void (*)(const char* kind, const char* name, int device, int64_t bytes, bool blocking, bool pinned);
static std::atomic<Listener> listener = nullptr;

static void report(const char* kind, const char* name, int device, int64_t bytes, bool blocking, bool pinned = false) {
    if (const Listener call = listener) call(kind, name, device, bytes, blocking, pinned);
    if (blocking) TORCH_CHECK(host_wait(current_queue(device)), OVERWRITTEN);
}

struct DeviceGenerator final : GeneratorImpl {
    static constexpr uint64_t SALT = 0x9E3779B9;  // As on a GPU, a seed gives other numbers than on the CPU.
    mutable at::Generator host = at::detail::createCPUGenerator(c10::detail::getNonDeterministicRandom());

    explicit DeviceGenerator(DeviceIndex index) : GeneratorImpl({kCUDA, index}, DispatchKeySet(DispatchKey::CUDA)) {}
    void set_current_seed(uint64_t seed) override { host.set_current_seed(seed ^ SALT); }
    void set_offset(uint64_t) override { TORCH_CHECK(false, "the stand-in's generators have no offset"); }
    uint64_t get_offset() const override { TORCH_CHECK(false, "the stand-in's generators have no offset"); }
    uint64_t current_seed() const override { return host.current_seed() ^ SALT; }
    uint64_t seed() override { return host.seed() ^ SALT; }
    void set_state(const TensorImpl& state) override { host.unsafeGetGeneratorImpl()->set_state(state); }
    intrusive_ptr<TensorImpl> get_state() const override { return host.unsafeGetGeneratorImpl()->get_state(); }
    DeviceGenerator* clone_impl() const override {
        auto* clone = new DeviceGenerator(device().index());
        clone->host = host.clone();
        return clone;
    }
};
static auto* default_generators = new at::Generator[MAX_DEVICES];

using Names = const std::set<std::string_view>;
// These return a value, or a tensor whose shape depends on the data, so the host waits for the device.
static Names SYNCHRONIZING{"_local_scalar_dense", "nonzero",    "equal",              "masked_select",    "bincount",
                           "_unique2",            "unique_dim", "unique_consecutive", "repeat_interleave"};
static Names FLOATING_POINT_ONLY{"mm", "bmm", "mv", "addmv", "dot", "addmm"};
static Names WITHOUT_KERNEL{"empty", "empty_strided", "resize_", "_local_scalar_dense"};

static Tensor with_storage(const Tensor& like, Storage storage) {
    const DispatchKeySet keys(storage.device().is_cpu() ? DispatchKey::CPU : DispatchKey::CUDA);
    Tensor tensor = at::detail::make_tensor<TensorImpl>(std::move(storage), keys, like.dtype());
    tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
    return tensor;
}

// One operator call. Device arguments are replaced by host aliases, and results are turned into device tensors.
class Call {
public:
    // The kernel runs on `queue`, or by default on the current stream of its device.
    Call(const OperatorHandle& op, Stack& stack, std::optional<int64_t> queue = {})
        : op_(op), stack_(stack), queue_(queue), name_(std::string_view(op.schema().name()).substr(std::strlen("aten::"))),
          first_(stack.size() - op.schema().arguments().size()) {}

    void run(bool launches) {
        for (size_t i = first_; i < stack_.size(); ++i) lower_argument(op_.schema().arguments()[i - first_], stack_[i]);
        if (FLOATING_POINT_ONLY.count(name_))
            TORCH_CHECK(!isIntegralType(stack_[first_].toTensor().scalar_type(), true), name_,
                        " is not implemented for integers on CUDA");
        const bool synchronizes = SYNCHRONIZING.count(name_), has_kernel = !WITHOUT_KERNEL.count(name_);
        if (has_kernel || synchronizes) label_ = label_of(name_.data());
        for (const auto& [tensor, host] : aliases_) trace_use(READ, tensor);
        if (synchronizes) report("sync", name_.data(), device().index(), 0, true);
        if (launches && has_kernel) report("operation", name_.data(), device().index(), 0, false);
        {
            impl::ExcludeDispatchKeyGuard guard(autograd_dispatch_keyset_with_ADInplaceOrView | autocast_dispatch_keyset);
            op_.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), &stack_);
        }
        apply_resizes();
        for (const auto& [tensor, host] : written_) trace_use(WRITE, tensor);
        for (size_t i = first_; i < stack_.size(); ++i) map_tensors(stack_[i], [&](const Tensor& t) { return lift(t); });
    }

private:
    Device device() const { return device_.value_or(Device(kCUDA, current_device)); }

    void trace_use(Kind kind, const Tensor& tensor) const {
        if (!label_ || !tensor.is_cuda() || !tensor.numel()) return;
        int64_t extent = 1;
        for (int64_t i = 0; i < tensor.dim(); ++i) extent += (tensor.size(i) - 1) * tensor.stride(i);
        const auto start = int64_t(tensor.const_data_ptr());
        trace_memory(kind, queue_.value_or(current_queue(tensor.get_device())), start,
                     start + extent * tensor.element_size(), label_);
    }

    template <class F>
    static void map_tensors(IValue& value, F convert) {
        if (value.isTensor()) {
            if (value.toTensor().defined()) value = convert(value.toTensor());
        } else if (value.isTensorList() || value.isOptionalTensorList()) {
            auto list = value.toList().copy();
            for (size_t i = 0; i < list.size(); ++i) {
                IValue item = list.get(i);
                map_tensors(item, convert);
                list.set(i, std::move(item));
            }
            value = list;
        }
    }

    void lower_argument(const Argument& argument, IValue& value) {
        if (value.isDevice() && value.toDevice().is_cuda()) {
            device_ = value.toDevice().has_index() ? value.toDevice() : Device(kCUDA, current_device);
            TORCH_CHECK(device_->index() < device_count, "CUDA error: invalid device ordinal");
            value = Device(kCPU);
        } else if (argument.name() == "generator") {
            auto generator = value.isNone() ? default_generators[device().index()] : value.toGenerator();
            TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
            value = generator.get<DeviceGenerator>()->host;
        } else {
            const bool in_list = value.isList();
            map_tensors(value, [&](const Tensor& tensor) { return lower(argument, tensor, in_list); });
        }
    }

    Tensor lower(const Argument& argument, const Tensor& tensor, bool in_list) {
        const bool written = argument.alias_info() && argument.alias_info()->isWrite();
        const bool index = in_list && argument.name() == "indices";
        if (tensor.is_cuda() && !device_) device_ = tensor.device();
        const bool scalar = !tensor.dim() && !written && !in_list;
        const bool allowed = tensor.is_cuda() ? tensor.device() == device() : index || scalar;
        TORCH_CHECK(allowed || name_ == "copy_", "Expected all tensors to be on the same device, but argument '",
                    argument.name(), "' of ", name_, " is on ", tensor.device(), " and others are on ", device());
        if (index && !tensor.is_cuda()) report("h2d", "index", device().index(), tensor.nbytes(), true);
        else if (name_ == "index" && index && tensor.scalar_type() == kBool) report("sync", "mask", device().index(), 0, true);
        Tensor host = tensor.is_cuda() ? alias(tensor) : tensor;
        if (written) written_.emplace_back(tensor, host);
        return host;
    }

    // Arguments that share a tensor or a storage still do so afterwards, which torch's overlap checks rely on.
    Tensor alias(const Tensor& tensor) {
        for (const auto& [original, host] : aliases_)
            if (original.is_same(tensor)) return host;
        Storage storage;
        for (const auto& [original, host] : aliases_)
            if (original.storage().is_alias_of(tensor.storage())) storage = host.storage();
        if (!storage)
            storage = Storage(Storage::use_byte_size_t(), tensor.storage().nbytes(),
                              DataPtr(tensor.storage().mutable_data(), Device(kCPU)), GetCPUAllocator(), true);
        return aliases_.emplace_back(tensor, with_storage(tensor, storage)).second;
    }

    // resize_ and out= arguments can change a tensor's shape and memory.
    void apply_resizes() {
        for (const auto& [tensor, host] : written_) {
            if (tensor.storage().data() != host.storage().data()) {
                tensor.storage().set_data_ptr_noswap(as_device_memory(host.storage(), tensor.device()));
                tensor.storage().set_nbytes(host.storage().nbytes());
            }
            if (tensor.sizes() != host.sizes() || tensor.strides() != host.strides())
                tensor.unsafeGetTensorImpl()->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
        }
    }

    Tensor lift(const Tensor& result) {
        for (const auto& [tensor, host] : written_)
            if (result.is_same(host)) return tensor;
        for (const auto& [tensor, host] : aliases_)
            if (result.storage().is_alias_of(host.storage())) return with_storage(result, tensor.storage());
        Tensor made = with_storage(result, Storage(Storage::use_byte_size_t(), result.storage().nbytes(),
                                                   as_device_memory(result.storage(), device()), &device_allocator, true));
        trace_use(WRITE, made);
        return made;
    }

    const OperatorHandle& op_;
    Stack& stack_;
    const std::optional<int64_t> queue_;
    const std::string_view name_;
    const size_t first_;
    std::optional<Device> device_;
    int64_t label_ = 0;  // 0 if the call is not traced
    std::vector<std::pair<Tensor, Tensor>> aliases_, written_;  // (argument, host alias)
};

static void run_operator(const OperatorHandle& op, Stack* stack) { Call(op, *stack).run(true); }

// Views only change metadata, and generic kernels only call other operators, so both work on device tensors.
static void run_on_device(const OperatorHandle& op, Stack* stack) { op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack); }

static void run_copy(const OperatorHandle& op, Stack* stack) {
    const Tensor to = stack->end()[-3].toTensor(), from = stack->end()[-2].toTensor();
    const bool non_blocking = stack->back().toBool();
    TORCH_CHECK_NOT_IMPLEMENTED(!from.is_meta(), "Cannot copy out of meta tensor; no data!");
    if (to.device() == from.device() || !to.numel()) return Call(op, *stack).run(to.numel() > 0);
    if (to.is_cuda() && from.is_cuda()) {
        report("p2p", "copy", to.get_device(), to.nbytes(), false);
        // torch copies on the source's current stream, between two waits that tie it to the target's.
        const int64_t source = current_queue(from.get_device()), target = current_queue(to.get_device());
        order_after(source, target);
        Call(op, *stack, source).run(false);
        return order_after(target, source);
    }
    const bool download = to.is_cpu();
    const Tensor &host = download ? to : from, &gpu = download ? from : to;
    auto* address = static_cast<char*>(host.data_ptr());
    // torch copies a tensor with gaps through pageable memory, and a download into pageable memory always blocks.
    const bool pinned = is_pinned(address) && host.is_non_overlapping_and_dense();
    const bool blocking = !non_blocking || (download && !pinned);
    // torch converts the dtype on the host for a blocking copy, and on the device for a non-blocking one.
    const int64_t bytes = to.numel() * (non_blocking ? host : gpu).element_size();
    const int64_t queue = current_queue(gpu.get_device());
    TORCH_CHECK(complete(queue, blocking ? nullptr : address, host.nbytes()), OVERWRITTEN);  // Copies run in order.
    Call(op, *stack).run(false);
    report(download ? "d2h" : "h2d", "copy", gpu.get_device(), bytes, blocking, pinned);
    if (pinned && !blocking) start_copy(queue, host.storage(), address, host.nbytes(), download);
}

}  // namespace standin
