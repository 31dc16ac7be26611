// Two pretend accelerators for PyTorch. They compute immediately on the CPU, but simulate asynchronous execution: they
// track when each stream would finish, whether memory accesses of streams are ordered, and what the host has observed.
// KIND is the device type that they provide in a PyTorch build without it: CUDA, MPS, XPU or PrivateUse1.
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/XPUHooksInterface.h>
#include <ATen/detail/MPSHooksInterface.h>
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/CachingHostAllocator.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/set_cpu_dispatch.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <atomic>
#include <chrono>
#include <cstring>
#include <deque>
#include <unistd.h>
#include <map>
#include <mutex>
#include <thread>

namespace {
using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::Stream;

#define JOIN_(a, b, c) a##b##c
#define JOIN(a, b, c) JOIN_(a, b, c)  // Expands KIND first.
constexpr auto TYPE = c10::DeviceType::KIND;
constexpr auto KEY = c10::DispatchKey::KIND;
constexpr int DEVICES = 2;
constexpr int MAX_QUEUED = 1000;  // Maximum number of queued operations per stream. Beyond it, the host blocks.

// --- Simulation state -------------------------------------------------------------------------------------------

using Clock = std::map<int, int64_t>;  // A vector clock: the number of completed operations of each stream.

struct Queue {
    Clock clock;        // The clock once all queued operations have completed.
    double done_s = 0;  // The time at which they complete.
};

struct Block {
    size_t size;
    int home;             // The stream on which the block was allocated, or PINNED for host memory.
    Clock written, read;  // The latest accesses.
    std::set<int> users;   // Streams that were registered with record_stream.
};
constexpr int PINNED = -1;

struct PendingCopy {
    char* to;
    std::string bytes;
    Clock when;
};

std::mutex lock;  // Never call into Python while holding this lock.
std::map<int, Queue> queues;
std::map<char*, Block> memory;
std::list<PendingCopy> pending_copies;
Clock host;
double work_s;
std::deque<double> in_flight;  // The times at which the latest kernels complete.
c10::GeneratorImpl* own_generator = nullptr;
size_t allocated = 0, peak = 0;  // Bytes of device memory.
std::atomic<size_t> uploaded = 0, downloaded = 0;  // Bytes that were copied from and to the host.
void (*report)(const char* kind, const char* what);

thread_local int current = 0;  // Index of the current device.
thread_local int stream_on[DEVICES] = {};

void merge(Clock& into, const Clock& other) {
    for (auto [stream, count] : other) into[stream] = std::max(into[stream], count);
}

bool within(const Clock& some, Clock& all) {
    return std::all_of(some.begin(), some.end(), [&](auto& each) { return each.second <= all[each.first]; });
}

void follow(Queue& later, const Queue& earlier) {
    merge(later.clock, earlier.clock);
    later.done_s = std::max(later.done_s, earlier.done_s);
}

int number(const Stream& s) { return s.device_index() * 1000 + static_cast<int>(s.id()); }
int stream_of(int device) { return device * 1000 + stream_on[device]; }

double now() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }
void sleep_until(double time_s) { std::this_thread::sleep_for(std::chrono::duration<double>(time_s - now())); }

Queue queue_of(int stream) {
    std::lock_guard guard(lock);
    return queues[stream];
}

Block* find(const void* address) {
    auto next = memory.upper_bound(static_cast<char*>(const_cast<void*>(address)));
    if (next == memory.begin()) return nullptr;
    auto& [start, block] = *std::prev(next);
    return address < start + block.size ? &block : nullptr;
}

// Record that the host has observed `clock`, and complete the copies to the host that it covers.
void observe(const Clock& clock) {
    std::lock_guard guard(lock);
    merge(host, clock);
    pending_copies.remove_if([](const PendingCopy& copy) {
        bool completed = within(copy.when, host);
        if (completed) std::memcpy(copy.to, copy.bytes.data(), copy.bytes.size());
        return completed;
    });
}

void wait(const Queue& queue, const char* what) {
    {
        std::lock_guard guard(lock);
        if (within(queue.clock, host)) return;
    }
    report("wait", what);
    sleep_until(queue.done_s);
    observe(queue.clock);
}

// Queue an operation that accesses the given addresses, and return the clock at its completion.
Clock launch(const char* what, int stream, std::vector<const void*> reads, std::vector<const void*> writes,
             double seconds = 0) {
    thread_local bool is_background = [] {
        char name[16];
        pthread_getname_np(pthread_self(), name, sizeof name);
        return gettid() != getpid() && std::strncmp(name, "pt_autograd", 11);
    }();
    if (TYPE == c10::kMPS && is_background) report("background", what);
    double has_room_s = 0;
    bool ordered = true;
    Queue queue;
    {
        std::lock_guard guard(lock);
        merge(queues[stream].clock, host);
        queue = queues[stream];
        int64_t count = queue.clock[stream] + 1;
        for (auto address : reads) {
            if (Block* block = find(address)) {
                ordered &= within(block->written, queue.clock);
                block->read[stream] = count;
            }
        }
        for (auto address : writes) {
            if (Block* block = find(address)) {
                block->read.erase(stream);
                block->written.erase(stream);  // One operator may write several views of a block.
                ordered &= within(block->written, queue.clock) && within(block->read, queue.clock);
                block->written = {{stream, count}};
                block->read.clear();
            }
        }
        queue.clock[stream] = count;
        queue.done_s = std::max(queue.done_s, now()) + work_s + seconds;
        in_flight.push_back(queue.done_s);
        if (in_flight.size() > MAX_QUEUED) has_room_s = in_flight.front(), in_flight.pop_front();
        queues[stream] = queue;
    }
    if (!ordered) report("unordered", what);
    sleep_until(has_room_s);
    return queue.clock;
}

// --- Memory -----------------------------------------------------------------------------------------------------

void release(void* address) {
    bool ordered = true;
    {
        std::lock_guard guard(lock);
        auto [start, block] = *memory.find(static_cast<char*>(address));
        memory.erase(start);
        if (block.home == PINNED) {
            pending_copies.remove_if(
                [&](const PendingCopy& copy) { return copy.to >= start && copy.to < start + block.size; });
        } else {  // The next allocation on the stream may reuse the block.
            allocated -= block.size;
            Clock completed = queues[block.home].clock;
            merge(completed, host);
            merge(block.read, block.written);
            for (int stream : block.users) block.read.erase(stream);
            ordered = within(block.read, completed);
        }
    }
    std::free(address);
    if (!ordered) report("unordered", "memory is freed while another stream uses it");
}

struct Memory final : at::HostAllocator {
    bool pinned;
    explicit Memory(bool pinned) : pinned(pinned) {}
    c10::DataPtr allocate(size_t size) override {
        char* start = static_cast<char*>(std::aligned_alloc(64, (size / 64 + 1) * 64));
        std::memset(start, 0xFF, size);  // Fill with NaN.
        std::lock_guard guard(lock);
        memory[start] = {size, pinned ? PINNED : stream_of(current)};
        if (!pinned) peak = std::max(peak, allocated += size);
        return {start, start, &release, pinned ? Device(c10::kCPU) : Device(TYPE, current)};
    }
    c10::DeleterFnPtr raw_deleter() const override { return &release; }
    void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
    bool record_event(void*, void*, Stream) override { return true; }
    void empty_cache() override {}
    at::HostStats get_stats() override { return {}; }
    void reset_accumulated_stats() override {}
    void reset_peak_stats() override {}
};
Memory device_memory(false), pinned_memory(true);

bool is_pinned(const void* address) {
    std::lock_guard guard(lock);
    Block* block = find(address);
    return block && block->home == PINNED;
}

// --- PyTorch's device interface ---------------------------------------------------------------------------------

struct Guard final : c10::impl::DeviceGuardImplInterface {
    static DeviceIndex index(Device device) { return device.has_index() ? device.index() : current; }
    static Stream stream(Device device, int id) { return Stream(Stream::UNSAFE, Device(TYPE, index(device)), id); }

    c10::DeviceType type() const override { return TYPE; }
    DeviceIndex deviceCount() const noexcept override { return DEVICES; }
    Device getDevice() const override { return Device(TYPE, current); }
    void uncheckedSetDevice(Device device) const noexcept override { current = index(device); }
    void setDevice(Device device) const override {
        TORCH_CHECK(index(device) < DEVICES, "there is no device ", device);
        current = index(device);
    }
    Device exchangeDevice(Device device) const override {
        Device before = getDevice();
        setDevice(device);
        return before;
    }

    Stream getStream(Device device) const override { return stream(device, stream_on[index(device)]); }
    Stream getDefaultStream(Device device) const override { return stream(device, 0); }
    Stream getNewStream(Device device, int) const override {
        static std::atomic<int> made = 0;
        return stream(device, ++made);
    }
    Stream exchangeStream(Stream chosen) const override {
        Stream before = getStream(chosen.device());
        stream_on[chosen.device_index()] = static_cast<int>(chosen.id());
        return before;
    }
    bool queryStream(const Stream& s) const override { return is_complete(queue_of(number(s))); }
    void synchronizeStream(const Stream& s) const override { wait(queue_of(number(s)), "for a stream"); }
    void synchronizeDevice(DeviceIndex device) const override {
        Queue all;
        {
            std::lock_guard guard(lock);
            for (auto& [stream, queue] : queues) {
                if (stream / 1000 == device) follow(all, queue);
            }
        }
        wait(all, "for a device");
    }
    void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& s) const override {
        std::lock_guard guard(lock);
        if (Block* block = find(data.get())) block->users.insert(number(s));
    }

    // An event is a copy of a stream's queue.
    void record(void** event, const Stream& s, DeviceIndex, c10::EventFlag) const override {
        if (!*event) *event = new Queue;
        *static_cast<Queue*>(*event) = queue_of(number(s));
    }
    void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<Queue*>(event); }
    void block(void* event, const Stream& s) const override {
        std::lock_guard guard(lock);
        if (event) follow(queues[number(s)], *static_cast<Queue*>(event));
    }
    bool queryEvent(void* event) const override { return !event || is_complete(*static_cast<Queue*>(event)); }
    void synchronizeEvent(void* event) const override {
        if (event) wait(*static_cast<Queue*>(event), "for an event");
    }
    static bool is_complete(const Queue& queue) {
        if (queue.done_s > now()) return false;
        observe(queue.clock);
        return true;
    }
};

struct Hooks final : at::JOIN(, KIND, HooksInterface) {
    void init() const override {}
    bool hasCUDA() const { return true; }  // Only some device types declare these two methods.
    bool hasXPU() const { return true; }
    bool hasMPS() const { return true; }
    bool isOnMacOSorNewer(unsigned, unsigned) const { return true; }
    at::Allocator* getMPSDeviceAllocator() const { return &device_memory; }
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return true; }
    bool hasPrimaryContext(DeviceIndex) const override { return true; }
    DeviceIndex deviceCount() const override { return DEVICES; }
    DeviceIndex getCurrentDevice() const override { return current; }
    void setCurrentDevice(DeviceIndex device) const override { Guard().setDevice(Device(TYPE, device)); }
    DeviceIndex exchangeDevice(DeviceIndex device) const override {
        return Guard().exchangeDevice(Device(TYPE, device)).index();
    }
    DeviceIndex maybeExchangeDevice(DeviceIndex device) const override { return exchangeDevice(device); }
    bool isPinnedPtr(const void* address) const override { return is_pinned(address); }
    at::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
};

// --- Operators --------------------------------------------------------------------------------------------------

bool is_on_device(const Tensor& t) { return t.defined() && t.device().type() == TYPE; }

void copy_geometry(const Tensor& t, const Tensor& other) {
    t.unsafeGetTensorImpl()->set_sizes_and_strides(other.sizes(), other.strides(), other.storage_offset());
}

// Return a CPU tensor that shares the memory of a device tensor. Other tensors are returned unchanged.
Tensor on_cpu(const Tensor& t) {
    if (!is_on_device(t)) return t;
    c10::DataPtr data(t.storage().mutable_data(), Device(c10::kCPU));
    auto storage = c10::make_intrusive<c10::StorageImpl>(
        c10::StorageImpl::use_byte_size_t(), t.storage().nbytes(), std::move(data), c10::GetAllocator(c10::kCPU), true);
    Tensor same = at::detail::make_tensor<c10::TensorImpl>(
        c10::Storage(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), t.dtype());
    copy_geometry(same, t);
    same._set_conj(t.is_conj());
    same._set_neg(t.is_neg());
    return same;
}

Tensor on_device(const Tensor& made) {
    TORCH_CHECK_TYPE(TYPE != c10::kMPS || made.scalar_type() != at::kDouble, "MPS has no float64");
    c10::DispatchKeySet keys(KEY);
    Tensor device_tensor = at::detail::empty_strided_generic(
        made.sizes(), made.strides(), &device_memory, keys, made.scalar_type());
    on_cpu(device_tensor).copy_(made);
    return device_tensor;
}

c10::IValue each(const c10::IValue& value, const std::function<Tensor(const Tensor&)>& change) {
    if (value.isTensor()) return change(value.toTensor());
    if (value.isTensorList()) {
        c10::List<Tensor> changed;
        for (const Tensor& t : value.toTensorVector()) changed.push_back(change(t));
        return changed;
    }
    if (value.isOptionalTensorList()) {
        c10::List<std::optional<Tensor>> changed;
        for (std::optional<Tensor> t : value.toOptionalTensorList()) changed.push_back(change(t.value_or(Tensor())));
        return changed;
    }
    return value;
}

// The fallback for all operators: run the CPU kernel on the same memory, and move new results to the device.
void compute(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
    const auto& schema = op.schema();
    const char* name = schema.name().c_str();
    std::vector<std::pair<Tensor, Tensor>> given;  // Pairs of a device tensor and its CPU alias.
    std::vector<const void*> reads, writes;
    std::set<std::string> devices;
    Device device(TYPE, current);
    size_t at = stack->size() - schema.arguments().size();
    for (const auto& argument : schema.arguments()) {
        c10::IValue& value = (*stack)[at++];
        if (value.isDevice()) {
            device = Device(TYPE, Guard::index(value.toDevice()));
            value = Device(c10::kCPU);
        }
        value = each(value, [&](const Tensor& t) {
            if (t.defined() && (is_on_device(t) || t.dim() > 0)) devices.insert(t.device().str());
            if (!is_on_device(t)) return t;
            device = t.device();
            (argument.alias_info() && argument.alias_info()->isWrite() ? writes : reads).push_back(t.data_ptr());
            return given.emplace_back(t, on_cpu(t)).second;
        });
    }
    TORCH_CHECK(devices.size() < 2, name, " has tensors on ", *devices.begin(), " and ", *devices.rbegin());
    c10::DeviceGuard on(device);
    bool is_random = false;
    for (auto tag : op.getTags()) {
        is_random |= tag == at::Tag::nondeterministic_seeded;
        if (schema.name() == "aten::index") continue;  // Integer indices make no real GPU wait.
        bool reads_values = tag == at::Tag::data_dependent_output || tag == at::Tag::dynamic_output_shape;
        if (reads_values) wait(queue_of(stream_of(current)), name);
    }

    auto swap_generators = [] {
        c10::GeneratorImpl* cpu = at::detail::getDefaultCPUGenerator().unsafeGetGeneratorImpl();
        auto state = cpu->get_state();
        cpu->set_state(*own_generator->get_state());
        own_generator->set_state(*state);
    };
    if (is_random) swap_generators();
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
    if (is_random) swap_generators();

    for (auto& [device_tensor, cpu] : given) {
        // mse_loss, for example, grows its output and then shrinks it again, which moves only the storage.
        if (device_tensor.sizes() == cpu.sizes() && device_tensor.storage().data() == cpu.storage().data()) continue;
        Tensor grown = on_device(cpu);  // The kernel has resized an output.
        writes.push_back(grown.data_ptr());
        device_tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(grown.storage());
        copy_geometry(device_tensor, grown);
    }
    for (size_t i = stack->size() - schema.returns().size(); i < stack->size(); ++i) {
        (*stack)[i] = each((*stack)[i], [&](const Tensor& out) {
            if (!out.defined()) return out;
            for (auto& [device_tensor, cpu] : given) {
                if (out.is_same(cpu)) return device_tensor;
                if (out.storage().data() != cpu.storage().data()) continue;
                Tensor view = at::detail::make_tensor<c10::TensorImpl>(
                    c10::TensorImpl::VIEW, c10::Storage(device_tensor.storage()), device_tensor.key_set(), out.dtype());
                copy_geometry(view, out);
                return view;
            }
            Tensor device_tensor = on_device(out);
            writes.push_back(device_tensor.data_ptr());
            return device_tensor;
        });
    }
    if (!writes.empty()) launch(name, stream_of(current), reads, writes);
}

Tensor& copy_(Tensor& to, const Tensor& from, bool non_blocking) {
    if (to.numel() == 0) return to;  // As in aten/src/ATen/native/Copy.cpp, the device is not involved.
    c10::DeviceGuard on((is_on_device(to) ? to : from).device());
    int stream = stream_of(current);
    auto follow_up = [](int later, int earlier) {
        std::lock_guard guard(lock);
        follow(queues[later], queues[earlier]);
    };
    if (is_on_device(to) && is_on_device(from)) {  // The streams of both devices wait for each other.
        int other = stream_of(from.device().index());
        follow_up(stream, other);
        launch("copy_", stream, {from.data_ptr()}, {to.data_ptr()});
        follow_up(other, stream);
    } else if (is_on_device(to)) {
        uploaded += to.nbytes();
        launch("copy_", stream, {}, {to.data_ptr()});
        if (!non_blocking || !is_pinned(from.data_ptr())) wait(queue_of(stream), "for a copy to the device");
    } else {
        downloaded += from.nbytes();
        Clock when = launch("copy_", stream, {from.data_ptr()}, {});
        if (non_blocking && is_pinned(to.data_ptr())) {
            Tensor values = to.clone().copy_(on_cpu(from));
            std::memset(to.data_ptr(), 0xFF, to.nbytes());  // The target holds NaN until the host observes the copy.
            std::lock_guard guard(lock);
            std::string bytes(static_cast<char*>(values.data_ptr()), values.nbytes());
            pending_copies.push_back({static_cast<char*>(to.data_ptr()), bytes, when});
            return to;
        }
        wait(queue_of(stream), "for a copy to the host");
    }
    on_cpu(to).copy_(on_cpu(from));
    return to;
}

void record_stream(Tensor& t, Stream s) { Guard().recordDataPtrOnStream(t.storage().data_ptr(), s); }
Tensor& set_storage(Tensor& t, c10::Storage storage) { return at::cpu::set_(t, storage); }
Tensor& set_storage_offset(
    Tensor& t, c10::Storage storage, int64_t start, at::IntArrayRef sizes, at::IntArrayRef strides) {
    return at::cpu::set_(t, storage, start, sizes, strides);
}

C10_REGISTER_GUARD_IMPL(KIND, Guard)
TORCH_LIBRARY_IMPL(_, KIND, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&compute>()); }
TORCH_LIBRARY_IMPL(aten, KIND, m) {
    m.impl("copy_", copy_);
    m.impl("record_stream", record_stream);
    m.impl("set_.source_Storage", set_storage);
    m.impl("set_.source_Storage_storage_offset", set_storage_offset);
}
}  // namespace

// Install the devices. Each operation takes `seconds`, and `callback` receives waits and unordered accesses.
extern "C" void pretend(void (*callback)(const char* kind, const char* what), double seconds) {
    static Hooks hooks;
    report = callback;
    work_s = seconds;
    if (TYPE == c10::DeviceType::PrivateUse1) at::RegisterPrivateUse1HooksInterface((at::PrivateUse1HooksInterface*)&hooks);
    // PyTorch may have created its hooks already. They have no data members, so overwriting the vtable pointer works.
    std::memcpy((void*)&at::detail::JOIN(get, KIND, Hooks)(), &hooks, sizeof(void*));
    at::setHostAllocator(TYPE, &pinned_memory);
    c10::SetAllocator(TYPE, &device_memory);
}

// Return the peak number of allocated bytes since the last call.
extern "C" size_t peak_bytes() {
    std::lock_guard guard(lock);
    return std::exchange(peak, allocated);
}

// Return the number of bytes that were copied to the devices, or from them, since the last call.
extern "C" size_t uploaded_bytes() { return uploaded.exchange(0); }
extern "C" size_t downloaded_bytes() { return downloaded.exchange(0); }

extern "C" size_t allocated_bytes() { return allocated; }
extern "C" void use_generator(c10::GeneratorImpl* generator) { own_generator = generator; }

// Queue `count` kernels that take `seconds` together.
extern "C" void busy(double seconds, int count) {
    for (int i = 0; i < count; ++i) launch("busy", stream_of(current), {}, {}, seconds / count);
}
