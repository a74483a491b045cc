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
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <sys/mman.h>
#include <torch/library.h>

#include <atomic>
#include <cstddef>
#include <map>
#include <memory>
#include <mutex>
#include <new>
#include <utility>
#include <vector>

namespace millrace::testing {
namespace {

constexpr c10::DeviceType kType = c10::DeviceType::PrivateUse1;
constexpr std::size_t kPage = 4096;

std::atomic<int64_t> bytes_there{0};
std::atomic<int64_t> bytes_back{0};
thread_local bool in_operator = false;

// Hands out addresses that may not be read or written, and knows what lies behind them.
class FarMemory final : public c10::Allocator {
 public:
  c10::DataPtr allocate(std::size_t bytes) override {
    const std::size_t size = (bytes / kPage + 1) * kPage;
    void* address = ::mmap(nullptr, size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (address == MAP_FAILED) {
      throw std::bad_alloc();
    }
    const std::lock_guard lock(mutex_);
    blocks_[static_cast<std::byte*>(address)] = std::vector<std::byte>(size);
    return {address, address, &FarMemory::free, c10::Device(kType, 0)};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &FarMemory::free; }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    TORCH_CHECK(false, "far device: storages are not cloned (", bytes, " bytes from ", from, " to ",
                to, ")");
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

FarMemory& memory() {
  static auto* all = new FarMemory;  // outlives tensors of static duration
  return *all;
}

void FarMemory::free(void* address) {
  const std::lock_guard lock(memory().mutex_);
  const auto block = memory().blocks_.find(static_cast<std::byte*>(address));
  ::munmap(address, block->second.size());
  memory().blocks_.erase(block);
}

class Guard final : public c10::impl::DeviceGuardImplInterface {
 public:
  c10::DeviceType type() const override { return kType; }
  c10::Device exchangeDevice(c10::Device /*device*/) const override { return getDevice(); }
  c10::Device getDevice() const override { return {kType, 0}; }
  void setDevice(c10::Device /*device*/) const override {}
  void uncheckedSetDevice(c10::Device /*device*/) const noexcept override {}
  c10::Stream getStream(c10::Device device) const noexcept override {
    return c10::Stream(c10::Stream::DEFAULT, device);
  }
  void synchronizeStream(const c10::Stream& /*stream*/) const override {}
  c10::Stream exchangeStream(c10::Stream stream) const noexcept override { return stream; }
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
};

// The tensor's elements, where the host may touch them.
at::Tensor on_host(const at::Tensor& tensor) {
  if (tensor.device().type() != kType || tensor.numel() == 0) {
    return tensor.device().type() == kType ? at::empty(tensor.sizes(), tensor.scalar_type())
                                           : tensor;
  }
  return at::from_blob(memory().behind(tensor.data_ptr()), tensor.sizes(), tensor.strides(),
                       at::TensorOptions().dtype(tensor.scalar_type()));
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool /*non_blocking*/) {
  if (!in_operator && from.device() != to.device()) {
    (from.device().is_cpu() ? bytes_there : bytes_back) += static_cast<int64_t>(from.nbytes());
  }
  on_host(to).copy_(on_host(from));
  return to;
}

at::Tensor copy_from_and_resize(const at::Tensor& from, const at::Tensor& to) {
  TORCH_CHECK(from.sizes() == to.sizes(), "far device: results are not resized");
  return copy_from(from, to, false);
}

at::Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> dtype,
                 std::optional<at::Layout> /*layout*/, std::optional<at::Device> /*device*/,
                 std::optional<bool> /*pin_memory*/, std::optional<at::MemoryFormat> format) {
  return at::Tensor(at::detail::empty_generic(sizes, &memory(),
                                              c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                              dtype.value_or(at::kFloat), format));
}

at::Tensor empty_strided(at::IntArrayRef sizes, at::IntArrayRef strides,
                         std::optional<at::ScalarType> dtype, std::optional<at::Layout> /*layout*/,
                         std::optional<at::Device> /*device*/, std::optional<bool> /*pin_memory*/) {
  return at::Tensor(at::detail::empty_strided_generic(
      sizes, strides, &memory(), c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
      dtype.value_or(at::kFloat)));
}

void on_copies(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const bool outer = std::exchange(in_operator, true);
  at::native::cpu_fallback(op, stack);
  in_operator = outer;
}

void register_device() {
  static const Guard guard;
  static const c10::impl::DeviceGuardImplRegistrar registrar(kType, &guard);
  static torch::Library rest(torch::Library::IMPL, "_", c10::DispatchKey::PrivateUse1, __FILE__,
                             __LINE__);
  rest.fallback(torch::CppFunction::makeFromBoxedFunction<&on_copies>());
  static torch::Library own(torch::Library::IMPL, "aten", c10::DispatchKey::PrivateUse1, __FILE__,
                            __LINE__);
  own.impl("empty.memory_format", &empty);
  own.impl("empty_strided", &empty_strided);
  own.impl("_copy_from", &copy_from);
  own.impl("_copy_from_and_resize", &copy_from_and_resize);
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

DeviceTraffic take_device_traffic() { return {bytes_there.exchange(0), bytes_back.exchange(0)}; }

}  // namespace millrace::testing
