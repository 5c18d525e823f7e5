// Replaces ATen's CUDA kernels by its CPU kernels, which work on the same memory.
//
// Real: allocators, streams, events, copies between host and device, and the state of generators.
// Not real: the rounding and the random numbers are the CPU's. A kernel that the CPU lacks raises.
//
// Each call of a kernel:
// 1. fails if the device has had a fault, or if its tensors are on several devices,
// 2. makes a CPU view of each tensor, and reports that access for the search for races,
// 3. calls the CPU's kernel, and
// 4. copies the new tensors among the results to the device.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>

#include <atomic>
#include <set>

extern "C" {
void *fakecuda_access(void *stream, const void *pointer, size_t size, bool writes,
                      const char *name);
int fakecuda_kernel(bool is_nccl);
int cudaStreamSynchronize(void *stream);
}

namespace
{
using at::Tensor;

constexpr int ILLEGAL_ADDRESS = 700; // cudaErrorIllegalAddress
constexpr std::string_view PREFIX = "aten::";

// These operators launch no kernel, so they are not replaced. copy_ has its own replacement.
const std::set<std::string> KEPT = {"empty",
                                    "empty_strided",
                                    "resize_",
                                    "set_",
                                    "as_strided",
                                    "view",
                                    "_reshape_alias",
                                    "unfold",
                                    "view_as_real",
                                    "view_as_complex",
                                    "record_stream",
                                    "_local_scalar_dense",
                                    "is_set_to",
                                    "_efficientzerotensor",
                                    "_fused_sdp_choice",
                                    "copy_",
                                    "is_pinned",
                                    "_pin_memory"};

// These operators wait for the device, because the host needs a result or its size.
const std::set<std::string> WAITING = {"nonzero",    "masked_select",      "equal",   "_unique2",
                                       "unique_dim", "unique_consecutive", "bincount"};

std::atomic<bool> refuses_float64;

// The tensors of one call of a kernel.
struct Call {
    const char *name;
    c10::Device device;
    std::vector<std::pair<Tensor, Tensor>> views; // each tensor of the device, and its CPU view

    void *stream() const
    {
        auto *guard = c10::impl::getDeviceGuardImpl(c10::kCUDA);
        return guard->getStreamNativeHandle(guard->getStream(device));
    }

    void check_dtype(const Tensor &tensor) const
    {
        TORCH_CHECK_TYPE(!refuses_float64 || tensor.scalar_type() != at::kDouble, "cannot run ",
                         name, ": this device has no float64");
    }

    // Returns a tensor of the CPU that has the memory of a tensor of the device.
    Tensor view(const Tensor &tensor, bool writes)
    {
        if (!tensor.defined() || !tensor.is_cuda())
            return tensor;
        TORCH_CHECK(tensor.device() == device,
                    "Expected all tensors to be on the same device, but ", name, " got ", device,
                    " and ", tensor.device());
        check_dtype(tensor);
        for (auto &[known, host] : views)
            if (known.is_same(tensor) && !writes)
                return host;

        auto options = tensor.options().device(c10::kCPU);
        Tensor host;
        if (tensor.numel() == 0) {
            host = at::empty_strided(tensor.sizes(), tensor.strides(), options);
        } else {
            size_t size = tensor.itemsize();
            for (int64_t i = 0; i < tensor.dim(); i++)
                size += (tensor.size(i) - 1) * tensor.stride(i) * tensor.itemsize();
            void *bytes = fakecuda_access(stream(), tensor.const_data_ptr(), size, writes, name);
            c10::Storage storage({}, size, c10::DataPtr(bytes, c10::kCPU), c10::GetCPUAllocator(),
                                 true);
            host = at::empty_strided({0}, {1}, options);
            host.set_(storage, 0, tensor.sizes(), tensor.strides());
        }
        host._set_conj(tensor.is_conj());
        host._set_neg(tensor.is_neg());
        views.emplace_back(tensor, host);
        return host;
    }

    // Returns the tensor of the device for a result of the CPU's kernel.
    Tensor result(const Tensor &host)
    {
        if (!host.defined())
            return host;
        for (auto &[tensor, known] : views)
            if (known.is_same(host))
                return tensor;
        check_dtype(host);
        Tensor dense = host.is_non_overlapping_and_dense() ? host : host.contiguous();
        Tensor tensor =
            at::empty_strided(dense.sizes(), dense.strides(), host.options().device(device));
        if (size_t size = tensor.nbytes())
            memcpy(fakecuda_access(stream(), tensor.data_ptr(), size, true, name), dense.data_ptr(),
                   size);
        return tensor;
    }

    // If the CPU's kernel has resized an output, the view no longer has the device's memory.
    void copy_resized_outputs()
    {
        for (auto [tensor, host] : std::vector(views))
            if (tensor.sizes() != host.sizes()) {
                Tensor values = host.clone();
                tensor.resize_(host.sizes());
                view(tensor, true).copy_(values);
            }
    }
};

template <class Function> c10::IValue map_tensors(const c10::IValue &value, Function function)
{
    if (value.isTensor())
        return function(value.toTensor());
    if (!value.isList())
        return value;
    c10::impl::GenericList list(value.toList().elementType());
    for (const auto &item : value.toListRef())
        list.push_back(map_tensors(item, function));
    return list;
}

void launch()
{
    int error = fakecuda_kernel(false);
    TORCH_CHECK(!error, "CUDA error: ",
                error == ILLEGAL_ADDRESS ? "an illegal memory access was encountered"
                                         : "initialization error");
}

// Advances a generator of the device, and returns one for the CPU that depends on its state.
at::Generator cpu_generator_from(at::Generator generator)
{
    std::lock_guard<std::mutex> guard(generator.mutex());
    uint64_t offset = generator.get_offset();
    generator.set_offset(offset + 4);
    uint64_t mixed = (generator.current_seed() * 0x9E3779B97F4A7C15 + offset) * 0xD1342543DE82EF95;
    return at::detail::createCPUGenerator(mixed >> 32);
}

// Returns the device of the first tensor, or else that of the argument `device`. That argument
// becomes the CPU.
c10::Device take_device(c10::IValue *arguments, size_t count)
{
    std::optional<c10::Device> device;
    for (size_t i = 0; i < count && !device; i++)
        map_tensors(arguments[i], [&](const Tensor &tensor) {
            if (!device && tensor.defined() && tensor.is_cuda())
                device = tensor.device();
            return tensor;
        });
    for (size_t i = 0; i < count; i++)
        if (arguments[i].isDevice()) {
            if (!device)
                device = arguments[i].toDevice();
            arguments[i] = c10::Device(c10::kCPU);
        }
    return *device;
}

// A real kernel takes a tensor of the host only as a number, or as an index. A fused optimizer
// takes none but its learning rate.
void check_host_tensor(const std::string &name, const std::string &argument, const Tensor &tensor,
                       bool writes)
{
    if (!tensor.defined() || !tensor.is_cpu() || tensor.numel() == 0)
        return;
    if (name.find("index") != name.npos || name.starts_with("_foreach"))
        return;
    bool takes_number = !writes && (!name.starts_with("_fused_") || argument == "lr");
    TORCH_CHECK(takes_number && tensor.dim() == 0,
                "Expected all tensors to be on the same device, but ", name, " got ", argument,
                " on cpu");
}

// The CPU's softmax lacks `half_to_float`, which autocast uses. Returns the dtype to which the
// caller must convert the result, if any.
std::optional<at::ScalarType> widen_softmax(const std::string &name, c10::IValue *arguments,
                                            size_t count)
{
    if (name.ends_with("softmax") && count == 3 && arguments[2].toBool()) {
        arguments[0] = arguments[0].toTensor().to(at::kFloat);
        arguments[2] = false;
    }
    if (name.ends_with("softmax_backward_data") && count == 4) {
        at::ScalarType input_dtype = arguments[3].toScalarType();
        arguments[3] = arguments[0].toTensor().scalar_type();
        return input_dtype;
    }
    return std::nullopt;
}

void run_on_cpu(const c10::OperatorHandle &op, torch::jit::Stack *stack)
{
    const auto &schema = op.schema();
    const auto &parameters = schema.arguments();
    c10::IValue *arguments = &*(stack->end() - parameters.size());
    c10::DeviceGuard guard(take_device(arguments, parameters.size()));
    Call call{schema.name().c_str() + PREFIX.size(), guard.current_device()};
    const std::string name = call.name;
    launch();
    c10::impl::ExcludeDispatchKeyGuard plain(c10::autograd_dispatch_keyset_with_ADInplaceOrView |
                                             c10::autocast_dispatch_keyset);

    auto default_generator = [&] { return at::globalContext().defaultGenerator(call.device); };
    bool has_generator = false;
    for (size_t i = 0; i < parameters.size(); i++) {
        bool writes = parameters[i].alias_info() && parameters[i].alias_info()->isWrite();
        arguments[i] = map_tensors(arguments[i], [&](const Tensor &tensor) {
            check_host_tensor(name, parameters[i].name(), tensor, writes);
            return call.view(tensor, writes);
        });
        if (parameters[i].name() == "generator") {
            has_generator = true;
            auto given = arguments[i].isNone() ? default_generator() : arguments[i].toGenerator();
            TORCH_CHECK(given.device().is_cuda(),
                        "Expected a 'cuda' device type for generator but found 'cpu'");
            arguments[i] = cpu_generator_from(given);
        }
    }
    auto result_dtype = widen_softmax(name, arguments, parameters.size());

    // A random kernel without that argument, such as dropout, uses the CPU's default generator.
    at::Generator cpu_generator = at::detail::getDefaultCPUGenerator();
    Tensor cpu_state;
    if (!has_generator && op.hasTag(at::Tag::nondeterministic_seeded)) {
        cpu_state = cpu_generator.get_state();
        cpu_generator.set_state(cpu_generator_from(default_generator()).get_state());
    }
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
    if (cpu_state.defined())
        cpu_generator.set_state(cpu_state);

    call.copy_resized_outputs();
    for (auto value = stack->end() - schema.returns().size(); value != stack->end(); ++value)
        *value = map_tensors(*value, [&](const Tensor &host) {
            return call.result(result_dtype ? host.to(*result_dtype) : host);
        });
    if (WAITING.count(name))
        cudaStreamSynchronize(call.stream());
}

// PyTorch's own copy_ serves all copies that need no kernel.
Tensor &copy(Tensor &target, const Tensor &source, bool non_blocking)
{
    bool is_memcpy = target.is_contiguous() && source.is_contiguous() &&
                     target.dtype() == source.dtype() && target.sizes() == source.sizes() &&
                     target.is_conj() == source.is_conj() && target.is_neg() == source.is_neg();
    if (target.device() != source.device() || is_memcpy)
        return at::native::copy_(target, source, non_blocking);
    Call call{"copy_", target.device()};
    c10::DeviceGuard guard(target.device());
    launch();
    Tensor values = call.view(source, false);
    call.view(target, true).copy_(values);
    return target;
}
} // namespace

extern "C" void fakecuda_refuse_float64(bool refuses)
{
    refuses_float64 = refuses;
}

extern "C" void fakecuda_replace_kernels()
{
    struct Silent : c10::WarningHandler { // PyTorch warns of each kernel that is replaced
        void process(const c10::Warning &) override {}
    } silent;
    c10::WarningUtils::WarningHandlerGuard guard(&silent);
    auto &dispatcher = c10::Dispatcher::singleton();
    auto *library = // never freed, because that would undo the replacements
        new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__,
                           __LINE__);
    for (const auto &op : dispatcher.getAllOpNames()) {
        auto handle = dispatcher.findSchema(op);
        if (handle && op.name.starts_with(PREFIX) && !KEPT.count(op.name.substr(PREFIX.size())) &&
            handle->hasKernelForDispatchKey(c10::DispatchKey::CUDA))
            library->impl(c10::toString(op).c_str(),
                          torch::CppFunction::makeFromBoxedFunction<run_on_cpu>());
    }
    library->impl("copy_", TORCH_FN(copy));
}
