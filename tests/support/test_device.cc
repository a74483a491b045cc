#include "tests/support/test_device.h"

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/view_native.h>
#include <c10/core/Allocator.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <sys/mman.h>
#include <torch/library.h>

#include <array>
#include <atomic>
#include <cstddef>
#include <map>
#include <memory>
#include <mutex>
#include <new>
#include <optional>
#include <string>
#include <utility>
#include <vector>

namespace millrace::testing {
namespace {

constexpr c10::DeviceType kType = c10::DeviceType::PrivateUse1;
constexpr c10::DeviceIndex kNumDevices = 2;
constexpr std::size_t kPage = 4096;

std::atomic<int64_t> bytes_to_device{0};
std::atomic<int64_t> bytes_to_host{0};
std::atomic<c10::StreamId> num_streams{0};
std::mutex streams_mutex;
DeviceStreams used_streams;
thread_local bool in_operator = false;
thread_local c10::DeviceIndex current_device = 0;
thread_local std::array<c10::StreamId, kNumDevices> current_streams{};

c10::StreamId& current_stream(c10::Device device) {
  return current_streams.at(
      static_cast<std::size_t>(device.has_index() ? device.index() : current_device));
}

// Hands out addresses that may not be read or written, and knows what lies behind them.
class DeviceMemory final : public c10::Allocator {
 public:
  c10::DataPtr allocate(std::size_t bytes) override {
    const std::size_t size = (bytes / kPage + 1) * kPage;
    void* address = ::mmap(nullptr, size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (address == MAP_FAILED) {
      throw std::bad_alloc();
    }
    const std::lock_guard lock(mutex_);
    blocks_[static_cast<std::byte*>(address)] = std::vector<std::byte>(size);
    return {address, address, &DeviceMemory::free, c10::Device(kType, current_device)};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &DeviceMemory::free; }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    TORCH_CHECK(false, "test device: storages are not cloned (", bytes, " bytes from ", from,
                " to ", to, ")");
  }

  std::byte* behind(const void* address) {
    const std::lock_guard lock(mutex_);
    const auto* at = static_cast<const std::byte*>(address);
    auto block = std::prev(blocks_.upper_bound(const_cast<std::byte*>(at)));
    return block->second.data() + (at - block->first);
  }

 private:
  static void free(void* address);

  std::mutex mutex_;
  std::map<std::byte*, std::vector<std::byte>> blocks_;
};

DeviceMemory& memory() {
  static auto* all = new DeviceMemory;  // outlives tensors of static duration
  return *all;
}

void DeviceMemory::free(void* address) {
  const std::lock_guard lock(memory().mutex_);
  const auto block = memory().blocks_.find(static_cast<std::byte*>(address));
  ::munmap(address, block->second.size());
  memory().blocks_.erase(block);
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
    return c10::Stream(c10::Stream::UNSAFE, device, current_stream(device));
  }
  c10::Stream getDefaultStream(c10::Device device) const override {
    return c10::Stream(c10::Stream::DEFAULT, device);
  }
  c10::Stream getNewStream(c10::Device device, int /*priority*/) const override {
    return c10::Stream(c10::Stream::UNSAFE, device, ++num_streams);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool /*high_priority*/) const override {
    return getNewStream(device, 0);
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    const c10::Stream before = getStream(stream.device());
    current_stream(stream.device()) = stream.id();
    return before;
  }
  bool queryStream(const c10::Stream& /*stream*/) const override { return true; }
  void synchronizeStream(const c10::Stream& /*stream*/) const override {}
};

// The tensor's elements, where the host may touch them.
at::Tensor host_alias(const at::Tensor& tensor) {
  if (tensor.device().type() != kType || tensor.numel() == 0) {
    return tensor.device().type() == kType ? at::empty(tensor.sizes(), tensor.scalar_type())
                                           : tensor;
  }
  return at::from_blob(memory().behind(tensor.data_ptr()), tensor.sizes(), tensor.strides(),
                       at::TensorOptions().dtype(tensor.scalar_type()));
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool /*non_blocking*/) {
  if (!in_operator && from.is_cpu() != to.is_cpu()) {
    (from.is_cpu() ? bytes_to_device : bytes_to_host) += static_cast<int64_t>(from.nbytes());
  }
  host_alias(to).copy_(host_alias(from));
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
  ~OperatorScope() { in_operator = outer; }
  bool outer = std::exchange(in_operator, true);
};

void on_copies(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const std::string& name = op.schema().name();
  // Two of the operators that CUDA lacks.
  TORCH_CHECK_NOT_IMPLEMENTED(
      name.find("_for_cpu") == std::string::npos && name != "aten::_add_relu", "Could not run '",
      name, "' on the test device. It is only available for the CPU.");
  std::optional<c10::Device> device;
  for (const c10::IValue& argument : torch::jit::last(*stack, op.schema().arguments().size())) {
    check_devices(argument, name, device);
  }
  if (device && device->type() == kType) {
    const std::lock_guard lock(streams_mutex);
    used_streams.emplace(device->index(), current_stream(*device));
  }
  if (name == "aten::_local_scalar_dense") {
    bytes_to_host += stack->back().toTensor().element_size();
  } else if (name == "aten::equal") {
    ++bytes_to_host;
  }
  const OperatorScope scope;
  at::native::cpu_fallback(op, stack);
}

void register_device() {
  static const Guard guard;
  static const c10::impl::DeviceGuardImplRegistrar registrar(kType, &guard);
  c10::SetAllocator(kType, &memory());
  static torch::Library rest(torch::Library::IMPL, "_", c10::DispatchKey::PrivateUse1, __FILE__,
                             __LINE__);
  rest.fallback(torch::CppFunction::makeFromBoxedFunction<&on_copies>());
  static torch::Library own(torch::Library::IMPL, "aten", c10::DispatchKey::PrivateUse1, __FILE__,
                            __LINE__);
  own.impl("empty.memory_format", &empty);
  own.impl("empty_strided", &empty_strided);
  own.impl("_copy_from", &copy_from);
  own.impl("_copy_from_and_resize", &copy_from_and_resize);
  own.impl("resize_", &resize);
  own.impl("as_strided", &at::native::as_strided_tensorimpl);
  own.impl("view", &at::native::view);
  own.impl("_reshape_alias", &at::native::_reshape_alias);
  // These look for the backend by themselves.
  for (const char* name : {"convolution", "convolution_backward"}) {
    own.impl(name, torch::CppFunction::makeFromBoxedFunction<&on_copies>());
  }
}

}  // namespace

at::Device test_device(int index) {
  static const bool known = (register_device(), true);
  static_cast<void>(known);
  return {kType, static_cast<c10::DeviceIndex>(index)};
}

DeviceTraffic take_device_traffic() {
  return {bytes_to_device.exchange(0), bytes_to_host.exchange(0)};
}

DeviceStreams take_used_streams() {
  const std::lock_guard lock(streams_mutex);
  return std::exchange(used_streams, {});
}

}  // namespace millrace::testing
