// A simulated accelerator for PyTorch. __init__.py compiles and loads this file.
//
// 1. Device memory is host memory under an address that the host cannot use.
// 2. Kernels are those of the CPU, so results have the same bits.
// 3. Each stream is a queue. Its work is done as late as the rules of CUDA allow.
// 4. A copy into pinned memory becomes visible only when the host has waited for it.
// 5. A copy to the host in a side stream reads as early and as late as it may. If the two differ,
//    there is a race, and the host gets NaN.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/empty_like.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <cstring>
#include <deque>
#include <map>
#include <set>

namespace
{

using at::Tensor;
using c10::DispatchKey;
using c10::IValue;
using Lock = std::lock_guard<std::recursive_mutex>;

constexpr auto kType = c10::DeviceType::PrivateUse1;
constexpr uintptr_t kForeign = uintptr_t{1} << 54; // no valid address has this bit
constexpr int kStreams = 8;
const c10::Device kDevice(kType, 0);

// The order is that of _COUNTERS in __init__.py.
enum {
    WAITS,
    KERNELS,
    TO_HOST,
    TO_HOST_BYTES,
    TO_DEVICE,
    TO_DEVICE_BYTES,
    PAGEABLE_BYTES,
    MEMORY,
    PEAK_MEMORY,
    COUNTERS
};

// -- Streams --------------------------------------------------------------------------------------

using Clock = std::array<int64_t, kStreams>; // a place in the queue of each stream

struct Delivery { // bytes that the device has copied, but the host cannot see yet
    int64_t place;
    Tensor target, values;
    std::shared_ptr<char> owner;
};

struct Stream {
    std::deque<std::function<void()>> work;
    std::deque<Delivery> deliveries;
    int64_t done = 0, last_write = 0;
    Clock clock{}; // all work that is complete when this stream is
    bool asked = false;
};

struct Event {
    Clock clock{};
    bool asked = false;
};

struct Block {
    char *memory;
    size_t size;
    int stream;
    std::set<int> others; // from record_stream()
};

struct Pinned {
    size_t size;
    std::shared_ptr<char> owner;
};

struct State {
    std::recursive_mutex mutex;
    std::array<Stream, kStreams> streams;
    Clock seen{}; // the work for which the host has waited
    std::map<std::pair<int, size_t>, std::vector<Block *>> free;
    std::map<const char *, Pinned> pinned;
    std::array<std::atomic<int64_t>, COUNTERS> counters{};
    std::atomic<void (*)()> on_wait{};
    std::atomic<bool> has_float64{true};
    int last_stream = 0;
};

State &S = *new State; // never destroyed: tensors may be freed at any time
thread_local int current = 0;

struct PlainCpu { // no autograd, autocast or Python for the work of the device
    c10::impl::ExcludeDispatchKeyGuard guard{c10::autograd_dispatch_keyset_with_ADInplaceOrView |
                                             c10::autocast_dispatch_keyset | c10::python_ks};
};

void enqueue(std::function<void()> work, bool writes = true)
{
    Lock lock(S.mutex);
    Stream &stream = S.streams[current];
    stream.work.push_back(std::move(work));
    stream.clock[current]++;
    if (writes)
        stream.last_write = stream.clock[current];
    stream.asked = false;
}

void run_until(int number, int64_t place)
{
    Lock lock(S.mutex);
    PlainCpu plain;
    for (Stream &stream = S.streams[number]; stream.done < place;) {
        auto work = std::move(stream.work.front());
        stream.work.pop_front();
        stream.done++;
        work();
    }
}

void run_all(int number)
{
    Lock lock(S.mutex);
    run_until(number, S.streams[number].clock[number]);
}

void deliver(int number, int64_t place)
{
    PlainCpu plain;
    auto &left = S.streams[number].deliveries;
    for (; !left.empty() && left.front().place <= place; left.pop_front())
        left.front().target.copy_(left.front().values);
}

void complete(Clock clock)
{
    Lock lock(S.mutex);
    for (int i = 0; i < kStreams; i++)
        run_until(i, clock[i]);
    for (int i = 0; i < kStreams; i++) {
        deliver(i, clock[i]);
        S.seen[i] = std::max(S.seen[i], clock[i]);
    }
}

Clock clock_of(int number)
{
    Lock lock(S.mutex);
    return S.streams[number].clock;
}

void host_waits(Clock clock)
{
    S.counters[WAITS]++;
    if (auto callback = S.on_wait.load())
        callback();
    complete(clock);
}

void host_waits_for_all()
{
    Clock all;
    for (int i = 0; i < kStreams; i++)
        all[i] = clock_of(i)[i];
    host_waits(all);
}

// Unfinished work is complete at the second question, so that a loop of questions ends.
bool is_complete(Clock clock, bool &asked)
{
    Lock lock(S.mutex);
    if (std::exchange(asked, true))
        complete(clock);
    for (int i = 0; i < kStreams; i++)
        if (S.seen[i] < clock[i])
            return false;
    return true;
}

void stream_waits(int number, Clock clock)
{
    Lock lock(S.mutex);
    int before = std::exchange(current, number);
    enqueue(
        [clock] {
            for (int i = 0; i < kStreams; i++)
                run_until(i, clock[i]);
        },
        false);
    current = before;
    Clock &own = S.streams[number].clock;
    for (int i = 0; i < kStreams; i++)
        own[i] = std::max(own[i], clock[i]);
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
    static c10::Stream named(int number)
    {
        return c10::Stream(c10::Stream::UNSAFE, kDevice, number);
    }
    static Event &of(void *event)
    {
        return *static_cast<Event *>(event);
    }

    c10::DeviceType type() const override
    {
        return kType;
    }
    c10::DeviceIndex deviceCount() const noexcept override
    {
        return 1;
    }
    c10::Device getDevice() const override
    {
        return kDevice;
    }
    c10::Device exchangeDevice(c10::Device device) const override
    {
        return setDevice(device), kDevice;
    }
    void setDevice(c10::Device device) const override
    {
        TORCH_CHECK(device.index() <= 0, "there is one simgpu");
    }
    void uncheckedSetDevice(c10::Device) const noexcept override {}
    void synchronizeDevice(c10::DeviceIndex) const override
    {
        host_waits_for_all();
    }

    c10::Stream getStream(c10::Device) const override
    {
        return named(current);
    }
    c10::Stream getDefaultStream(c10::Device) const override
    {
        return named(0);
    }
    c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override
    {
        return getNewStream(device, 0);
    }
    c10::Stream getNewStream(c10::Device, int) const override
    {
        Lock lock(S.mutex);
        return named(1 + S.last_stream++ % (kStreams - 1));
    }
    c10::Stream exchangeStream(c10::Stream stream) const override
    {
        return named(std::exchange(current, stream.id()));
    }
    bool queryStream(const c10::Stream &stream) const override
    {
        return is_complete(clock_of(stream.id()), S.streams[stream.id()].asked);
    }
    void synchronizeStream(const c10::Stream &stream) const override
    {
        host_waits(clock_of(stream.id()));
    }
    // No `override`, because PyTorch 2.9 lacks this method.
    void waitStream(const c10::Stream &waiter, const c10::Stream &source) const
    {
        stream_waits(waiter.id(), clock_of(source.id()));
    }

    void record(void **event, const c10::Stream &stream, c10::DeviceIndex,
                c10::EventFlag) const override
    {
        if (!*event)
            *event = new Event;
        of(*event) = {clock_of(stream.id())};
    }
    void block(void *event, const c10::Stream &stream) const override
    {
        if (event)
            stream_waits(stream.id(), of(event).clock);
    }
    bool queryEvent(void *event) const override
    {
        return !event || is_complete(of(event).clock, of(event).asked);
    }
    void synchronizeEvent(void *event) const override
    {
        if (event)
            host_waits(of(event).clock);
    }
    void destroyEvent(void *event, c10::DeviceIndex) const noexcept override
    {
        delete static_cast<Event *>(event);
    }
    void recordDataPtrOnStream(const c10::DataPtr &data, const c10::Stream &stream) const override
    {
        Lock lock(S.mutex);
        if (data.get_context())
            static_cast<Block *>(data.get_context())->others.insert(stream.id());
    }
};

// -- Memory ---------------------------------------------------------------------------------------

char *real(const void *address)
{
    return reinterpret_cast<char *>(reinterpret_cast<uintptr_t>(address) & ~kForeign);
}

// As in CUDA, the stream that has made a block gets it again at once, even if another one needs it.
struct DeviceMemory final : c10::DeviceAllocator {
    c10::DataPtr allocate(size_t wanted) override
    {
        if (wanted == 0)
            return {nullptr, kDevice};
        size_t size = (wanted + 511) / 512 * 512;
        Lock lock(S.mutex);
        auto &free = S.free[{current, size}];
        if (free.empty()) {
            auto memory = static_cast<char *>(std::aligned_alloc(512, size));
            TORCH_CHECK_WITH(OutOfMemoryError, memory, "simgpu has no memory left");
            free.push_back(
                new Block{static_cast<char *>(std::memset(memory, 0xff, size)), size, current, {}});
        }
        Block *block = free.back();
        free.pop_back();
        enqueue([memory = block->memory, size] { std::memset(memory, 0xff, size); }); // NaN
        S.counters[PEAK_MEMORY] =
            std::max<int64_t>(S.counters[PEAK_MEMORY], S.counters[MEMORY] += size);
        return {block->memory + kForeign, block, release, kDevice};
    }

    static void release(void *context)
    {
        auto block = static_cast<Block *>(context);
        Lock lock(S.mutex);
        for (int other : std::exchange(block->others, {})) {
            int before = std::exchange(current, block->stream);
            enqueue([other, place = clock_of(other)[other]] { run_until(other, place); });
            current = before;
        }
        S.counters[MEMORY] -= block->size;
        S.free[{block->stream, block->size}].push_back(block);
    }

    void copy_data(void *to, const void *from, size_t size) const override
    {
        enqueue([=] { std::memcpy(real(to), real(from), size); });
    }
    bool initialized() override
    {
        return true;
    }
    void emptyCache(c10::MempoolId_t) override {}
    void recordStream(const c10::DataPtr &data, c10::Stream stream) override
    {
        Guard().recordDataPtrOnStream(data, stream);
    }
    void resetAccumulatedStats(c10::DeviceIndex) override {}
    void resetPeakStats(c10::DeviceIndex) override
    {
        S.counters[PEAK_MEMORY] = S.counters[MEMORY].load();
    }
    c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override
    {
        c10::CachingDeviceAllocator::DeviceStats stats;
        stats.allocated_bytes[0].current = S.counters[MEMORY];
        stats.allocated_bytes[0].peak = S.counters[PEAK_MEMORY];
        return stats;
    }
};

struct PinnedMemory final : c10::Allocator {
    c10::DataPtr allocate(size_t size) override
    {
        size = size / 64 * 64 + 64;
        auto memory = static_cast<char *>(std::memset(std::aligned_alloc(64, size), 0xff, size));
        Lock lock(S.mutex);
        S.pinned[memory] = {size, std::shared_ptr<char>(memory, std::free)};
        return {memory, memory, release, c10::kCPU};
    }
    static void release(void *memory)
    {
        Lock lock(S.mutex);
        S.pinned.erase(static_cast<char *>(memory));
    }
    void copy_data(void *to, const void *from, size_t size) const override
    {
        std::memcpy(to, from, size);
    }
};

DeviceMemory &device_memory = *new DeviceMemory;
PinnedMemory &pinned_memory = *new PinnedMemory;

std::optional<Pinned> find_pinned(const void *address)
{
    Lock lock(S.mutex);
    auto after = S.pinned.upper_bound(static_cast<const char *>(address));
    if (after == S.pinned.begin())
        return {};
    auto &[begin, pinned] = *std::prev(after);
    return address < begin + pinned.size ? std::optional(pinned) : std::nullopt;
}

bool on_device(const Tensor &tensor)
{
    return tensor.defined() && tensor.device().type() == kType;
}

// A CPU tensor in the same memory. Like a kernel of a GPU, it does not keep this memory.
Tensor alias(const Tensor &tensor)
{
    c10::Storage storage(c10::Storage::use_byte_size_t(), tensor.storage().nbytes(),
                         c10::DataPtr(real(tensor.storage().data()), c10::kCPU),
                         c10::GetCPUAllocator(), true);
    auto impl = c10::make_intrusive<c10::TensorImpl>(
        std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), tensor.dtype());
    impl->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
    impl->_set_conj(tensor.is_conj());
    impl->_set_neg(tensor.is_neg());
    return Tensor(std::move(impl));
}

Tensor snapshot(const Tensor &tensor)
{
    PlainCpu plain;
    Tensor copy = alias(tensor).clone();
    if (tensor.unsafeGetTensorImpl()->is_wrapped_number())
        copy.unsafeGetTensorImpl()->set_wrapped_number(true);
    return copy;
}

at::ScalarType allowed(std::optional<at::ScalarType> wanted)
{
    auto dtype = c10::dtype_or_default(wanted);
    TORCH_CHECK_TYPE(S.has_float64 || (dtype != at::kDouble && dtype != at::kComplexDouble),
                     "this simgpu has no float64");
    return dtype;
}

Tensor empty(at::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
             std::optional<at::Device>, std::optional<bool>, std::optional<at::MemoryFormat> format)
{
    return at::detail::empty_generic(size, &device_memory,
                                     c10::DispatchKeySet(DispatchKey::PrivateUse1), allowed(dtype),
                                     format);
}

Tensor empty_strided(at::IntArrayRef size, at::IntArrayRef stride,
                     std::optional<at::ScalarType> dtype, std::optional<at::Layout> = {},
                     std::optional<at::Device> = {}, std::optional<bool> = {})
{
    return at::detail::empty_strided_generic(size, stride, &device_memory,
                                             c10::DispatchKeySet(DispatchKey::PrivateUse1),
                                             allowed(dtype));
}

void resize_storage(const c10::Storage &storage, size_t size)
{
    c10::DataPtr data = device_memory.allocate(size);
    if (size_t kept = std::min(size, storage.nbytes()))
        device_memory.copy_data(data.get(), storage.data(), kept);
    storage.set_data_ptr_noswap(std::move(data));
    storage.set_nbytes(size);
}

const Tensor &resize(const Tensor &tensor, at::IntArrayRef size,
                     std::optional<at::MemoryFormat> format)
{
    auto impl = tensor.unsafeGetTensorImpl();
    if (tensor.sizes() != size)
        impl->set_sizes_contiguous(size);
    if (format)
        impl->empty_tensor_restride(*format);
    size_t needed = at::detail::computeStorageNbytes(size, tensor.strides(), tensor.itemsize(),
                                                     tensor.storage_offset());
    if (needed > tensor.storage().nbytes())
        resize_storage(tensor.storage(), needed);
    return tensor;
}

Tensor read_early(const Tensor &tensor)
{
    Lock lock(S.mutex);
    Clock clock = clock_of(current);
    clock[current] = S.streams[current].last_write;
    for (int i = 0; i < kStreams; i++)
        run_until(i, clock[i]);
    return snapshot(tensor);
}

Tensor copy_from(const Tensor &source, const Tensor &target, bool non_blocking)
{
    if (target.numel() == 0)
        return target;
    Tensor from = alias(source).expand(target.sizes()), to = alias(target);
    if (on_device(source) && on_device(target)) {
        S.counters[KERNELS]++;
        enqueue([=] { to.copy_(from); });
        return target;
    }
    const Tensor &host = on_device(source) ? target : source;
    auto pinned = find_pinned(host.const_data_ptr());
    // CUDA converts such tensors on the host, in pageable memory, unless the copy is non_blocking.
    bool direct = source.dtype() == target.dtype() && from.strides() == to.strides() &&
                  to.is_non_overlapping_and_dense();
    if (!direct && !(non_blocking && host.is_contiguous() && host.sizes() == target.sizes()))
        pinned.reset();
    int64_t bytes =
        target.numel() *
        (non_blocking ? host.itemsize() : (on_device(source) ? source : target).itemsize());
    S.counters[on_device(source) ? TO_HOST : TO_DEVICE]++;
    S.counters[on_device(source) ? TO_HOST_BYTES : TO_DEVICE_BYTES] += bytes;
    S.counters[PAGEABLE_BYTES] += pinned ? 0 : bytes;
    auto owner = pinned ? pinned->owner : nullptr;
    if (on_device(source)) {
        Tensor early = current == 0 ? Tensor() : read_early(from);
        enqueue(
            [=, number = current] {
                Tensor late = from.clone();
                if (early.defined() &&
                    std::memcmp(early.data_ptr(), late.data_ptr(), late.nbytes()))
                    std::memset(late.data_ptr(), 0xff, late.nbytes());
                S.streams[number].deliveries.push_back({S.streams[number].done, to, late, owner});
            },
            false);
    } else {
        if (!pinned && non_blocking)
            from = snapshot(from);
        enqueue([from, to, owner] { // the device sees what it has written itself
            for (int i = 0; i < kStreams; i++)
                for (int64_t k = S.streams[i].deliveries.size(); k-- > 0;)
                    if (S.streams[i].deliveries[k].target.storage().data() ==
                        from.storage().data()) {
                        deliver(i, S.streams[i].deliveries[k].place);
                        break;
                    }
            to.copy_(from);
        });
    }
    if (!non_blocking || (!pinned && on_device(source)))
        host_waits(clock_of(current));
    return target;
}

// -- Random numbers -------------------------------------------------------------------------------

struct Generator final : c10::GeneratorImpl {
    at::Generator cpu = at::detail::createCPUGenerator(c10::detail::getNonDeterministicRandom());

    Generator() : GeneratorImpl(kDevice, c10::DispatchKeySet(DispatchKey::PrivateUse1)) {}
    void set_current_seed(uint64_t seed) override
    {
        cpu.set_current_seed(seed);
    }
    uint64_t current_seed() const override
    {
        return cpu.current_seed();
    }
    uint64_t seed() override
    {
        return cpu.seed();
    }
    void set_offset(uint64_t offset) override
    {
        cpu.set_offset(offset);
    }
    uint64_t get_offset() const override
    {
        return cpu.get_offset();
    }
    void set_state(const c10::TensorImpl &state) override
    {
        cpu.unsafeGetGeneratorImpl()->set_state(state);
    }
    c10::intrusive_ptr<c10::TensorImpl> get_state() const override
    {
        return cpu.unsafeGetGeneratorImpl()->get_state();
    }
    GeneratorImpl *clone_impl() const override
    {
        auto copy = new Generator;
        copy->cpu = cpu.clone();
        return copy;
    }
};

const at::Generator &default_generator()
{
    static auto &generator = *new at::Generator(at::make_generator<Generator>());
    return generator;
}

std::tuple<Tensor, Tensor> dropout(const Tensor &input, double p, std::optional<bool> train)
{
    double kept = train.value_or(true) ? 1 - p : 1;
    Tensor mask = at::empty_like(input, input.options().dtype(at::kBool)).bernoulli_(kept);
    return {input.mul(mask).mul_(kept == 0 ? 0 : 1 / kept), mask};
}

// -- Kernels --------------------------------------------------------------------------------------

IValue map_tensors(const IValue &value, const std::function<Tensor(const Tensor &)> &change)
{
    if (value.isTensor())
        return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
    if (!value.isList())
        return value;
    c10::impl::GenericList list(value.toList().elementType());
    for (const IValue &item : value.toListRef())
        list.push_back(map_tensors(item, change));
    return list;
}

Tensor to_device(const Tensor &result)
{
    Tensor like = result.is_non_overlapping_and_dense() ? result : result.contiguous();
    Tensor copy = empty_strided(like.sizes(), like.strides(), like.scalar_type());
    enqueue([to = alias(copy), like] { to.copy_(like); });
    return copy;
}

// Operators that change only sizes and strides work on any device.
void metadata(const c10::OperatorHandle &op, torch::jit::Stack *stack)
{
    op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
}

// A kernel whose outputs exist is queued. Any other one runs now, after the work of its stream.
void kernel(const c10::OperatorHandle &op, torch::jit::Stack *stack)
{
    const auto &schema = op.schema();
    const std::string &name = schema.name();
    for (const auto &result : schema.returns())
        if (result.alias_info() && !result.alias_info()->isWrite())
            return metadata(op, stack);
    auto given = torch::jit::pop(*stack, schema.arguments().size());
    bool indexes = name == "aten::index" || name.find("index_put") != std::string::npos;
    bool waits = !indexes && (op.hasTag(at::Tag::dynamic_output_shape) ||
                              op.hasTag(at::Tag::data_dependent_output));
    bool now = waits;
    std::map<c10::TensorImpl *, Tensor> aliases;
    std::vector<std::pair<Tensor, Tensor>> written;
    torch::jit::Stack arguments;
    for (size_t i = 0; i < given.size(); i++) {
        const auto &argument = schema.arguments()[i];
        bool writes = argument.alias_info() && argument.alias_info()->isWrite();
        if (argument.name() == "generator") {
            auto generator = given[i].isNone() ? default_generator() : given[i].toGenerator();
            TORCH_CHECK(generator.device().type() == kType,
                        "Expected a 'simgpu' device type for generator");
            arguments.emplace_back(generator.get<Generator>()->cpu);
            now = true;
        } else if (given[i].isDevice()) {
            arguments.emplace_back(c10::Device(c10::kCPU));
        } else {
            arguments.push_back(map_tensors(given[i], [&](const Tensor &tensor) {
                if (!on_device(tensor)) {
                    TORCH_CHECK(
                        !writes && !waits &&
                            (tensor.dim() == 0 || (indexes && argument.name() == "indices")),
                        "Expected all tensors to be on the same device, but ", name, " got ",
                        argument.name(), " on ", tensor.device(), " and others on ", kDevice);
                    return snapshot(tensor);
                }
                Tensor &found = aliases[tensor.unsafeGetTensorImpl()];
                if (!found.defined())
                    found = alias(tensor);
                if (writes)
                    written.emplace_back(tensor, found);
                now |= writes && tensor.numel() == 0;
                return found;
            }));
        }
    }
    for (const auto &result : schema.returns())
        now |= !result.alias_info();
    S.counters[KERNELS]++;
    if (now) {
        if (waits)
            host_waits(clock_of(current));
        Lock lock(S.mutex);
        run_all(current);
        PlainCpu plain;
        op.callBoxed(&arguments);
        for (auto &[tensor, cpu] : written) {
            if (cpu.sizes() == tensor.sizes() &&
                cpu.storage().data() == real(tensor.storage().data()))
                continue;
            tensor.unsafeGetTensorImpl()->set_sizes_and_strides(cpu.sizes(), cpu.strides());
            enqueue([to = alias(resize(tensor, cpu.sizes(), {})), from = cpu] { to.copy_(from); });
        }
    } else {
        enqueue([op, arguments]() mutable { op.callBoxed(&arguments); });
    }
    for (size_t r = 0; r < schema.returns().size(); r++) {
        const c10::AliasInfo *same = schema.returns()[r].alias_info();
        if (!same)
            stack->push_back(map_tensors(arguments[r], to_device));
        for (size_t i = 0; same && i < given.size(); i++)
            if (schema.arguments()[i].alias_info() && *schema.arguments()[i].alias_info() == *same)
                stack->push_back(given[i]);
    }
}

struct Hooks final : at::PrivateUse1HooksInterface {
    bool isBuilt() const override
    {
        return true;
    }
    bool isAvailable() const override
    {
        return true;
    }
    bool hasPrimaryContext(c10::DeviceIndex) const override
    {
        return true;
    }
    c10::DeviceIndex deviceCount() const override
    {
        return 1;
    }
    c10::DeviceIndex getCurrentDevice() const override
    {
        return 0;
    }
    at::Device getDeviceFromPtr(void *) const override
    {
        return kDevice;
    }
    bool isPinnedPtr(const void *address) const override
    {
        return find_pinned(address).has_value();
    }
    c10::Allocator *getPinnedMemoryAllocator() const override
    {
        return &pinned_memory;
    }
    const at::Generator &getDefaultGenerator(c10::DeviceIndex) const override
    {
        return default_generator();
    }
    at::Generator getNewGenerator(c10::DeviceIndex) const override
    {
        return at::make_generator<Generator>();
    }
    void resizePrivateUse1Bytes(const c10::Storage &storage, size_t size) const override
    {
        resize_storage(storage, size);
    }
};

void record_stream(Tensor &tensor, c10::Stream stream)
{
    device_memory.recordStream(tensor.storage().data_ptr(), stream);
}

} // namespace

extern "C" {

void simgpu_start()
{
    static c10::impl::DeviceGuardImplRegistrar guard(kType, new Guard);
    c10::SetAllocator(kType, &device_memory);
    at::RegisterPrivateUse1HooksInterface(new Hooks);
    auto &all = *new torch::Library(torch::Library::IMPL, "_", DispatchKey::PrivateUse1, __FILE__,
                                    __LINE__);
    all.fallback(torch::CppFunction::makeFromBoxedFunction<&kernel>());
    auto &aten = *new torch::Library(torch::Library::IMPL, "aten", DispatchKey::PrivateUse1,
                                     __FILE__, __LINE__);
    aten.impl("empty.memory_format", empty);
    aten.impl("empty_strided", empty_strided);
    aten.impl("resize_", resize);
    aten.impl("_copy_from", copy_from);
    aten.impl("native_dropout", dropout);
    aten.impl("record_stream", record_stream);
    // As with CUDA, model.to() keeps the parameter objects, so optimizers and tied weights survive.
    aten.impl("_has_compatible_shallow_copy_type", [](const Tensor &a, const Tensor &b) {
        return (on_device(a) || a.is_cpu()) && (on_device(b) || b.is_cpu()) &&
               a.layout() == b.layout() &&
               a.key_set().has(DispatchKey::Python) == b.key_set().has(DispatchKey::Python);
    });
    for (auto name : {"set_.source_Storage", "set_.source_Storage_storage_offset",
                      "set_.source_Tensor", "is_set_to"})
        aten.impl(name, torch::CppFunction::makeFromBoxedFunction<&metadata>());
    // PyTorch would compose these of other operators, with other bits than on the CPU.
    for (auto name : {"convolution", "convolution_backward", "native_layer_norm",
                      "native_group_norm", "mse_loss", "smooth_l1_loss", "bernoulli_.float"})
        aten.impl(name, torch::CppFunction::makeFromBoxedFunction<&kernel>());
}

int64_t simgpu_counter(int number)
{
    return S.counters[number];
}
void simgpu_on_wait(void (*callback)())
{
    S.on_wait = callback;
}
void simgpu_has_float64(bool has)
{
    S.has_float64 = has;
}

} // extern "C"
