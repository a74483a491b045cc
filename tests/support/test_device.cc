#include "tests/support/test_device.h"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/Allocator.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/core/impl/alloc_cpu.h>
#include <sys/mman.h>
#include <torch/library.h>
#include <torch/version.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstring>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <new>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "tests/support/test_device_kernels.h"
#include "tests/support/test_device_streams.h"

namespace millrace::testing {
namespace {

constexpr c10::DeviceType kType = c10::DeviceType::PrivateUse1;
constexpr c10::DeviceIndex kNumDevices = 2;
constexpr std::size_t kPage = 4096;

std::atomic<int64_t> bytes_to_device{0};
std::atomic<int64_t> bytes_to_host{0};
std::atomic<c10::StreamId> num_streams{0};
std::atomic<IgnoredDeviceCalls::Kind> ignored_calls{IgnoredDeviceCalls::Kind::kNothing};
thread_local const char* running_operator = nullptr;
thread_local c10::DeviceIndex current_device = 0;
thread_local std::array<c10::StreamId, kNumDevices> current_streams{};

c10::StreamId& current_stream(c10::Device device) {
  return current_streams.at(
      static_cast<std::size_t>(device.has_index() ? device.index() : current_device));
}

c10::Device with_index(c10::Device device) {
  return {kType, device.has_index() ? device.index() : current_device};
}

StreamChecker::Stream key_of(const c10::Stream& stream) {
  return {with_index(stream.device()).index(), stream.id()};
}

StreamChecker::Stream current_key(c10::Device device) {
  return {with_index(device).index(), current_stream(device)};
}

struct DeviceBlock {
  std::vector<std::byte> bytes;
  StreamChecker::History history;
};

// A non-blocking copy that no host wait has covered yet.
struct PinnedCopy {
  at::Tensor host;  // contiguous; libtorch, too, keeps its memory until the copy has run
  std::vector<std::byte> bytes;
  StreamChecker::Clock done;
  bool is_upload = false;

  void deliver() const { std::memcpy(host.data_ptr(), bytes.data(), bytes.size()); }
};

struct MockState {
  std::recursive_mutex mutex;  // guards the rest; dropping a PinnedCopy locks it again
  StreamChecker checker;
  std::map<const std::byte*, DeviceBlock> blocks;
  std::set<const void*> pinned;
  std::list<PinnedCopy> copies;
  DeviceCounts counts;
  DeviceStreams used_streams;
};

MockState& state() {
  static auto* all = new MockState;  // outlives tensors of static duration
  return *all;
}

// The block of a device address, and the offset there. The caller holds the mutex.
std::pair<DeviceBlock*, std::size_t> locate(const void* address) {
  const auto* byte = static_cast<const std::byte*>(address);
  const auto block = std::prev(state().blocks.upper_bound(byte));
  return {&block->second, static_cast<std::size_t>(byte - block->first)};
}

void count_call(const std::string& name) {
  const std::lock_guard lock(state().mutex);
  ++state().counts.operator_calls;
  ++state().counts.calls[name];
}

StreamChecker::Clock record_clock(StreamChecker::Stream stream) {
  const std::lock_guard lock(state().mutex);
  return state().checker.record(stream);
}

void wait_on_host(const StreamChecker::Clock& event, const std::string& cause) {
  if (ignored_calls == IgnoredDeviceCalls::Kind::kHostWaits) {
    return;
  }
  const std::lock_guard lock(state().mutex);
  ++state().counts.host_waits;
  ++state().counts.waits[cause];
  state().checker.wait_on_host(event);
  bool overwritten = false;
  state().copies.remove_if([&overwritten](const PinnedCopy& copy) {
    if (!state().checker.has_happened(copy.done)) {
      return false;
    }
    if (!copy.is_upload) {
      copy.deliver();
    } else if (std::memcmp(copy.host.data_ptr(), copy.bytes.data(), copy.bytes.size()) != 0) {
      overwritten = true;
    }
    return true;
  });
  TORCH_CHECK(!overwritten, "stream race: pinned memory was written before its upload had run");
}

// Hands out addresses that may not be read or written.
class DeviceMemory final : public c10::Allocator {
 public:
  c10::DataPtr allocate(std::size_t bytes) override {
    const std::size_t size = (bytes / kPage + 1) * kPage;
    void* address = ::mmap(nullptr, size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (address == MAP_FAILED) {
      throw std::bad_alloc();
    }
    const std::lock_guard lock(state().mutex);
    state().blocks[static_cast<std::byte*>(address)] = {
        std::vector<std::byte>(size), state().checker.allocate(current_key(c10::Device(kType)))};
    DeviceCounts& counts = state().counts;
    ++counts.allocations;
    counts.largest_allocation_bytes =
        std::max(counts.largest_allocation_bytes, static_cast<int64_t>(bytes));
    return {address, address, &DeviceMemory::free, c10::Device(kType, current_device)};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &DeviceMemory::free; }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    TORCH_CHECK(false, "test device: storages are not cloned (", bytes, " bytes from ", from,
                " to ", to, ")");
  }

 private:
  static void free(void* address) {
    const std::lock_guard lock(state().mutex);
    const auto block = state().blocks.find(static_cast<std::byte*>(address));
    state().checker.free(block->second.history);
    ::munmap(address, block->second.bytes.size());
    state().blocks.erase(block);
  }
};

DeviceMemory& memory() {
  static auto* all = new DeviceMemory;  // outlives tensors of static duration
  return *all;
}

class PinnedMemory final : public c10::Allocator {
 public:
  c10::DataPtr allocate(std::size_t bytes) override {
    void* address = c10::alloc_cpu(bytes + 1);
    const std::lock_guard lock(state().mutex);
    state().pinned.insert(address);
    return {address, address, &PinnedMemory::free, c10::Device(at::kCPU)};
  }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    std::memcpy(to, from, bytes);
  }

 private:
  static void free(void* address) {
    const std::lock_guard lock(state().mutex);
    state().pinned.erase(address);
    c10::free_cpu(address);
  }
};

class MockHooks final : public at::PrivateUse1HooksInterface {
 public:
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  c10::DeviceIndex deviceCount() const override { return kNumDevices; }
  bool hasPrimaryContext(c10::DeviceIndex /*index*/) const override { return true; }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex /*index*/) const override {
    static const at::Generator generator = at::detail::createCPUGenerator();
    return generator;
  }
  at::Generator getNewGenerator(c10::DeviceIndex /*index*/) const override {
    return at::detail::createCPUGenerator();
  }
  bool isPinnedPtr(const void* data) const override {
    const std::lock_guard lock(state().mutex);
    return state().pinned.contains(data);
  }
  c10::Allocator* getPinnedMemoryAllocator() const override {
    static auto* pinned = new PinnedMemory;
    return pinned;
  }
};

struct MockEvent {
  StreamChecker::Clock clock;
  std::chrono::steady_clock::time_point time;
  bool has_timing = false;
};

// As on CUDA, it ignores a storage that only borrows its memory, such as one from DLPack.
void record_block(const c10::DataPtr& data, const c10::Stream& stream) {
  if (ignored_calls != IgnoredDeviceCalls::Kind::kRecordOnStream &&
      data.get_deleter() == memory().raw_deleter()) {
    const std::lock_guard lock(state().mutex);
    locate(data.get()).first->history.recorded.insert(key_of(stream));
  }
}

void record_stream(at::Tensor& self, c10::Stream stream) {
  record_block(self.storage().data_ptr(), stream);
}

void wait_on_stream(const c10::Stream& stream, const StreamChecker::Clock& event) {
  if (ignored_calls != IgnoredDeviceCalls::Kind::kStreamWaits) {
    const std::lock_guard lock(state().mutex);
    state().checker.wait(key_of(stream), event);
  }
}

class Guard final : public c10::impl::DeviceGuardImplInterface {
 public:
  c10::DeviceType type() const override { return kType; }
  c10::DeviceIndex deviceCount() const noexcept override { return kNumDevices; }
  c10::Device getDevice() const override { return {kType, current_device}; }
  c10::Device exchangeDevice(c10::Device device) const override {
    const c10::Device before = getDevice();
    setDevice(device);
    return before;
  }
  void setDevice(c10::Device device) const override {
    TORCH_CHECK(device.index() < kNumDevices, "test device: there is no ", device);
    uncheckedSetDevice(device);
  }
  void uncheckedSetDevice(c10::Device device) const noexcept override {
    current_device = device.has_index() ? device.index() : current_device;
  }

  c10::Stream getStream(c10::Device device) const override {
    return c10::Stream(c10::Stream::UNSAFE, with_index(device), current_stream(device));
  }
  c10::Stream getDefaultStream(c10::Device device) const override {
    return c10::Stream(c10::Stream::DEFAULT, device);
  }
  c10::Stream getNewStream(c10::Device device, int /*priority*/) const override {
    return c10::Stream(c10::Stream::UNSAFE, with_index(device), ++num_streams);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool /*high_priority*/) const override {
    return getNewStream(device, 0);
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    const c10::Stream before = getStream(stream.device());
    current_stream(stream.device()) = stream.id();
    return before;
  }
  bool queryStream(const c10::Stream& /*stream*/) const override { return false; }
  void synchronizeStream(const c10::Stream& stream) const override {
    wait_on_host(record_clock(key_of(stream)), "stream");
  }
#if TORCH_VERSION_MINOR >= 16
  void waitStream(const c10::Stream& waiter, const c10::Stream& source) const override {
    wait_on_stream(waiter, record_clock(key_of(source)));
  }
#endif
  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    record_block(data, stream);
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex index,
              c10::EventFlag flag) const override {
#if TORCH_VERSION_MINOR >= 16
    constexpr auto kTiming = c10::EventFlag::TIMING;
#else
    constexpr auto kTiming = c10::EventFlag::BACKEND_DEFAULT;
#endif
    destroyEvent(*event, index);
    *event = new MockEvent{record_clock(key_of(stream)), std::chrono::steady_clock::now(),
                           flag == kTiming};
  }
  void destroyEvent(void* event, c10::DeviceIndex /*index*/) const noexcept override {
    delete static_cast<MockEvent*>(event);
  }
  void block(void* event, const c10::Stream& stream) const override {
    wait_on_stream(stream, static_cast<MockEvent*>(event)->clock);
  }
  bool queryEvent(void* event) const override {
    if (ignored_calls == IgnoredDeviceCalls::Kind::kEventRecords) {
      return false;
    }
    if (!static_cast<MockEvent*>(event)->has_timing) {
      synchronizeEvent(event);
      return true;
    }
    const std::lock_guard lock(state().mutex);
    return state().checker.has_happened(static_cast<MockEvent*>(event)->clock);
  }
  void synchronizeEvent(void* event) const override {
    wait_on_host(static_cast<MockEvent*>(event)->clock, "event");
  }
  double elapsedTime(void* first, void* second, c10::DeviceIndex /*index*/) const override {
    const std::chrono::duration<double, std::milli> elapsed =
        static_cast<MockEvent*>(second)->time - static_cast<MockEvent*>(first)->time;
    return elapsed.count();
  }
};

// The tensor's elements, where the host may touch them.
at::Tensor host_alias(const at::Tensor& tensor) {
  if (tensor.device().type() != kType || tensor.numel() == 0) {
    return tensor.device().type() == kType ? at::empty(tensor.sizes(), tensor.scalar_type())
                                           : tensor;
  }
  const std::lock_guard lock(state().mutex);
  const auto [block, offset] = locate(tensor.data_ptr());
  return at::from_blob(block->bytes.data() + offset, tensor.sizes(), tensor.strides(),
                       at::TensorOptions().dtype(tensor.scalar_type()));
}

// A strided tensor counts with the gaps between its elements.
void check_access(const at::Tensor& tensor, StreamChecker::Stream stream, bool writes) {
  if (tensor.is_cpu()) {
    return;
  }
  const auto [block, offset] = locate(tensor.data_ptr());
  const std::size_t bytes =
      at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize());
  const std::optional<std::string> race = state().checker.add(
      block->history, {stream, offset, offset + bytes, writes,
                       running_operator != nullptr ? running_operator : "aten::copy_"});
  TORCH_CHECK(!race.has_value(), "stream race: ", race.value_or(""));
}

// As on CUDA, a copy between devices runs on the source's current stream, and is ordered with the
// target's in both directions.
void check_copy(const at::Tensor& from, const at::Tensor& to, StreamChecker::Stream stream) {
  StreamChecker& checker = state().checker;
  const StreamChecker::Stream other = to.is_cpu() ? stream : current_key(to.device());
  if (other != stream) {
    checker.wait(stream, checker.record(other));
  }
  check_access(from, stream, /*writes=*/false);
  check_access(to, stream, /*writes=*/true);
  if (other != stream) {
    checker.wait(other, checker.record(stream));
  }
}

// An upload may read what a download has written, with no host wait in between.
void deliver_downloads(const at::Tensor& host, StreamChecker::Stream stream) {
  state().copies.remove_if([&](const PinnedCopy& copy) {
    if (copy.is_upload || !copy.host.is_alias_of(host)) {
      return false;
    }
    TORCH_CHECK(state().checker.precedes(copy.done, stream),
                "stream race: an upload does not wait for the download of its source");
    copy.deliver();
    return true;
  });
}

void copy_with_host(const at::Tensor& from, const at::Tensor& to, StreamChecker::Stream stream,
                    bool non_blocking) {
  const bool is_upload = from.is_cpu();
  const at::Tensor& host = is_upload ? from : to;
  (is_upload ? bytes_to_device : bytes_to_host) += static_cast<int64_t>(from.nbytes());
  const bool is_queued = non_blocking && state().pinned.contains(host.storage().data()) &&
                         host.is_contiguous() && from.scalar_type() == to.scalar_type();
  if (!is_queued) {
    wait_on_host(record_clock(stream), "copy");
  }
  if (is_upload) {
    deliver_downloads(host, stream);
  }
  host_alias(to).copy_(host_alias(from));
  if (is_queued) {
    auto* first = static_cast<std::byte*>(host.data_ptr());
    state().copies.push_back({host, std::vector<std::byte>(first, first + host.nbytes()),
                              record_clock(stream), is_upload});
    if (!is_upload) {
      std::fill_n(first, host.nbytes(), std::byte{0xFF});
    }
  }
}

// Operators run on copies, so this sees all of their reads and writes too.
at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  if (to.numel() == 0) {
    return to;
  }
  const StreamChecker::Stream stream = current_key(from.is_cpu() ? to.device() : from.device());
  const std::lock_guard lock(state().mutex);
  check_copy(from, to, stream);
  if (running_operator == nullptr) {
    count_call("aten::copy_");
  }
  if (running_operator == nullptr && from.is_cpu() != to.is_cpu()) {
    copy_with_host(from, to, stream, non_blocking);
  } else {
    host_alias(to).copy_(host_alias(from));
  }
  return to;
}

// A storage that grows loses its elements.
const at::Tensor& resize(const at::Tensor& self, at::IntArrayRef sizes,
                         std::optional<at::MemoryFormat> /*format*/) {
  if (self.sizes().equals(sizes)) {
    // NOLINTNEXTLINE(bugprone-return-const-ref-from-parameter): the dispatcher's signature
    return self;
  }
  self.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  const auto bytes =
      static_cast<std::size_t>((self.storage_offset() + self.numel()) * self.element_size());
  if (bytes > self.storage().nbytes()) {
    const c10::DeviceGuard guard(self.device());
    self.storage().set_data_ptr_noswap(memory().allocate(bytes));
    self.storage().set_nbytes(bytes);
  }
  // NOLINTNEXTLINE(bugprone-return-const-ref-from-parameter): the dispatcher's signature
  return self;
}

// The storage must be large enough. Empty strides mean a contiguous tensor.
at::Tensor& set_storage(at::Tensor& self, c10::Storage storage, int64_t offset,
                        at::IntArrayRef sizes, at::IntArrayRef strides) {
  TORCH_CHECK(storage.device() == self.device(), "test device: a tensor on ", self.device(),
              " cannot take a storage on ", storage.device());
  c10::TensorImpl* impl = self.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  impl->set_storage_offset(offset);
  strides.empty() ? impl->set_sizes_contiguous(sizes) : impl->set_sizes_and_strides(sizes, strides);
  return self;
}

at::Tensor copy_from_and_resize(const at::Tensor& from, const at::Tensor& to) {
  return copy_from(from, to.is_cpu() ? to : resize(to, from.sizes(), std::nullopt), false);
}

at::Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> dtype,
                 std::optional<at::Layout> /*layout*/, std::optional<at::Device> device,
                 std::optional<bool> /*pin_memory*/, std::optional<at::MemoryFormat> format) {
  const c10::OptionalDeviceGuard guard(device);
  return at::Tensor(at::detail::empty_generic(sizes, &memory(),
                                              c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                              dtype.value_or(at::kFloat), format));
}

at::Tensor empty_strided(at::IntArrayRef sizes, at::IntArrayRef strides,
                         std::optional<at::ScalarType> dtype, std::optional<at::Layout> /*layout*/,
                         std::optional<at::Device> device, std::optional<bool> /*pin_memory*/) {
  const c10::OptionalDeviceGuard guard(device);
  return at::Tensor(at::detail::empty_strided_generic(
      sizes, strides, &memory(), c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
      dtype.value_or(at::kFloat)));
}

// Checks that the tensors in `value` are on `device`, which the first of them sets.
void check_devices(const c10::IValue& value, const std::string& op,
                   std::optional<c10::Device>& device) {
  if (value.isList()) {
    for (const c10::IValue& item : value.toListRef()) {
      check_devices(item, op, device);
    }
  } else if (value.isTensor() && value.toTensor().defined()) {
    const at::Tensor& tensor = value.toTensor();
    if (tensor.is_cpu() && tensor.dim() == 0) {
      return;
    }
    TORCH_CHECK(!device || *device == tensor.device(), op,
                ": expected all tensors on one device, found ", *device, " and ", tensor.device());
    device = tensor.device();
  }
}

struct OperatorScope {
  explicit OperatorScope(const char* name) : outer(std::exchange(running_operator, name)) {}
  ~OperatorScope() { running_operator = outer; }
  const char* outer;
};

// Whether the host needs a value to return from the operator. Indexing by a mask calls nonzero.
bool reads_back(const c10::OperatorHandle& op) {
  return op.hasTag(at::Tag::data_dependent_output) ||
         (op.hasTag(at::Tag::dynamic_output_shape) && op.schema().name() != "aten::index");
}

void register_device() {
  c10::register_privateuse1_backend("privateuseone");  // makes it autograd's accelerator
  at::RegisterPrivateUse1HooksInterface(new MockHooks);
  static const c10::impl::DeviceGuardImplRegistrar registrar(kType, new Guard);
  c10::SetAllocator(kType, &memory());
  static torch::Library rest(torch::Library::IMPL, "_", c10::DispatchKey::PrivateUse1, __FILE__,
                             __LINE__);
  rest.fallback(torch::CppFunction::makeFromBoxedFunction<&run_on_test_device>());
  static torch::Library own(torch::Library::IMPL, "aten", c10::DispatchKey::PrivateUse1, __FILE__,
                            __LINE__);
  own.impl("empty.memory_format", &empty);
  own.impl("empty_strided", &empty_strided);
  own.impl("_copy_from", &copy_from);
  own.impl("_copy_from_and_resize", &copy_from_and_resize);
  own.impl("resize_", &resize);
  own.impl("set_.source_Storage", &at::native::set_);
  own.impl("set_.source_Storage_storage_offset", &set_storage);
  own.impl("set_.source_Tensor", &at::native::set_tensor_);
  own.impl("record_stream", &record_stream);
  own.impl("as_strided", &at::native::as_strided_tensorimpl);
  own.impl("view", &at::native::view);
  own.impl("_reshape_alias", &at::native::_reshape_alias);
  // Convolutions look for the backend by themselves. The others are fused on CUDA.
  for (const char* name : {"convolution", "convolution_backward", "_foreach_norm.Scalar",
                           "_foreach_copy_", "_foreach_zero_"}) {
    own.impl(name, torch::CppFunction::makeFromBoxedFunction<&run_on_test_device>());
  }
  register_fused_kernels();
}

}  // namespace

void run_on_test_device(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const std::string& name = op.schema().name();
  // Two of the operators that CUDA lacks.
  TORCH_CHECK_NOT_IMPLEMENTED(
      name.find("_for_cpu") == std::string::npos && name != "aten::_add_relu", "Could not run '",
      name, "' on the test device. It is only available for the CPU.");
  std::optional<c10::Device> device;
  for (const c10::IValue& argument : torch::jit::last(*stack, op.schema().arguments().size())) {
    check_devices(argument, name, device);
  }
  const bool is_here = device && device->type() == kType;
  if (is_here) {
    const std::lock_guard lock(state().mutex);
    state().used_streams.insert(current_key(*device));
  }
  if (name == "aten::_local_scalar_dense") {
    bytes_to_host += stack->back().toTensor().element_size();
  } else if (name == "aten::equal") {
    ++bytes_to_host;
  }
  count_call(name);
  const OperatorScope scope(name.c_str());
  at::native::cpu_fallback(op, stack);
  if (is_here && reads_back(op)) {
    wait_on_host(record_clock(current_key(*device)), name);
  }
}

at::Device test_device(int index) {
  static const bool known = (register_device(), true);
  static_cast<void>(known);
  return {kType, static_cast<c10::DeviceIndex>(index)};
}

DeviceTraffic take_device_traffic() {
  return {bytes_to_device.exchange(0), bytes_to_host.exchange(0)};
}

DeviceStreams take_used_streams() {
  const std::lock_guard lock(state().mutex);
  return std::exchange(state().used_streams, {});
}

DeviceCounts take_device_counts() {
  const std::lock_guard lock(state().mutex);
  return std::exchange(state().counts, {});
}

IgnoredDeviceCalls::IgnoredDeviceCalls(Kind kind) { ignored_calls = kind; }
IgnoredDeviceCalls::~IgnoredDeviceCalls() { ignored_calls = Kind::kNothing; }

}  // namespace millrace::testing
