#include "millrace/model/device/peer_copies.h"

#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/zeros.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/library.h>

#include <algorithm>
#include <map>
#include <mutex>
#include <utility>

#include "millrace/model/device/copies.h"

namespace millrace {
namespace {

// Tries both of libtorch's ways: the driver copies equal layouts, and a kernel all others.
bool delivers_pattern(at::Device from, at::Device to) {
  constexpr int64_t kSide = 512;
  constexpr int64_t kScramble = 2654435761;  // odd, so that the elements differ and none is zero
  const at::Tensor pattern =
      at::arange(1, kSide * kSide + 1, at::kLong).mul(kScramble).to(at::kInt).view({kSide, kSide});
  const at::Tensor sent = on_device(pattern, from);
  const at::Tensor received = at::zeros({2, kSide, kSide}, sent.options().device(to));
  received[0].copy_(sent);
  received[1].t().copy_(sent);
  return start_download(received).get().equal(at::stack({pattern, pattern.t()}));
}

// Makes this thread's stream on `device` wait for its stream on `other`.
void follow_stream(at::Device device, at::Device other) {
  const c10::DeviceGuard guard(device);
  DeviceEvent::record(other).wait();
}

// Orders both streams as a direct copy does. The host waits for the download, which bounds the
// pinned memory in use.
void copy_through_host(const at::Tensor& target, const at::Tensor& source) {
  follow_stream(source.device(), target.device());
  queue_copy(target, start_download(source.resolve_conj().resolve_neg()).get());
  follow_stream(source.device(), target.device());
}

// The kernel that libtorch had at the first call.
const c10::SafeKernelFunction& unguarded_copy() {
  static const c10::SafeKernelFunction kKernel =
      c10::Dispatcher::singleton()
          .findSchemaOrThrow("aten::copy_", "")
          .getComputedKernelForDispatchKey(c10::DispatchKey::CUDA);
  return kKernel;
}

// aten::copy_(Tensor(a!) self, Tensor src, bool non_blocking) -> Tensor(a!)
void guarded_copy(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
  const at::Tensor& target = torch::jit::peek(*stack, 0, 3).toTensor();
  const at::Tensor& source = torch::jit::peek(*stack, 1, 3).toTensor();
  if (target.is_cuda() && source.is_cuda() && target.device() != source.device() &&
      !copies_directly(source.device(), target.device())) {
    copy_through_host(target, source);
    torch::jit::drop(*stack, 2);
  } else {
    unguarded_copy().callBoxed(op, keys, stack);
  }
}

}  // namespace

bool copies_directly(at::Device one, at::Device other) {
  static std::recursive_mutex mutex;  // the pattern's own copies come here too
  static std::map<std::pair<int, int>, bool> verdicts;
  const std::lock_guard lock(mutex);
  const auto [verdict, is_new] =
      verdicts.emplace(std::minmax<int>({one.index(), other.index()}), true);
  if (is_new) {
    try {
      verdict->second = delivers_pattern(one, other) && delivers_pattern(other, one);
    } catch (...) {
      verdicts.erase(verdict);
      throw;
    }
    if (!verdict->second) {
      TORCH_WARN("millrace: direct copies between ", one, " and ", other,
                 " arrive damaged, so tensors pass through host memory, which is slower; check "
                 "this machine's IOMMU and PCIe ACS settings");
    }
  }
  return verdict->second;
}

void guard_peer_copies() {
  static const torch::Library kRegistration = [] {
    // A preloaded CUDA runtime may register kernels at this call, and the last one counts.
    c10::impl::VirtualGuardImpl(at::kCUDA).getDevice();
    unguarded_copy();
    torch::Library library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__,
                           __LINE__);
    library.impl("copy_", torch::CppFunction::makeFromBoxedFunction<&guarded_copy>());
    return library;
  }();
}

}  // namespace millrace
