#include "millrace/comm/c10d/nccl_reduction.h"

#include <c10/cuda/CUDAFunctions.h>
#include <fmt/format.h>

#include <chrono>
#include <future>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"

// Newer versions of PyTorch have the process group in another header and namespace.
#if __has_include(<torch/csrc/distributed/c10d/nccl2/ProcessGroupNCCL.hpp>)
#include <torch/csrc/distributed/c10d/nccl2/ProcessGroupNCCL.hpp>
using NcclGroup = c10d::nccl2::ProcessGroupNCCL;
#else
#include <torch/csrc/distributed/c10d/ProcessGroupNCCL.hpp>
using NcclGroup = c10d::ProcessGroupNCCL;
#endif

namespace millrace {
namespace {

class NcclReduction final : public NativeReduction {
 public:
  NcclReduction(const c10::intrusive_ptr<c10d::Store>& store, int index, int size,
                at::Device device)
      : device_(device),
        group_(c10::make_intrusive<NcclGroup>(store, index, size, NcclGroup::Options::create())) {}

  // Looks whether the sum is there rather than wait for it: a wait for the device has no deadline.
  void all_reduce_sum(at::Tensor& tensor, double timeout_s) override {
    std::vector<at::Tensor> there = {tensor.to(device_)};
    const double deadline_s = monotonic_s() + timeout_s;
    try {
      const auto work = connected_ ? group_->allreduce(there) : begin_first(there, timeout_s);
      while (!work->isCompleted()) {
        if (monotonic_s() > deadline_s) {
          throw Error(ErrorCode::kTimeout,
                      fmt::format("NCCL's all-reduce timed out after {:g} s", timeout_s));
        }
        std::this_thread::yield();
      }
      if (const std::exception_ptr failure = work->exception()) {  // isSuccess() throws in 2.x
        std::rethrow_exception(failure);
      }
      work->synchronize();
      tensor.copy_(there.front());
    } catch (const Error&) {
      throw;
    } catch (const std::exception& error) {
      const std::string text = error.what();
      throw Error(ErrorCode::kPeerLost,
                  fmt::format("NCCL's all-reduce on {} failed: {}; check that every process has "
                              "its own GPU (LOCAL_RANK)",
                              device_.str(), text.substr(0, text.find('\n'))));
    }
  }

 private:
  // The first sum connects, in a call that returns only once all members have made it.
  c10::intrusive_ptr<c10d::Work> begin_first(std::vector<at::Tensor> there, double timeout_s) {
    std::packaged_task<c10::intrusive_ptr<c10d::Work>()> call(
        [group = group_, there = std::move(there)]() mutable {
          group->setBoundDeviceId(there.front().device());
          return group->allreduce(there);
        });
    auto begun = call.get_future();
    std::thread(std::move(call)).detach();  // it cannot be interrupted, and owns all that it uses
    if (begun.wait_for(std::chrono::duration<double>(timeout_s)) != std::future_status::ready) {
      throw Error(
          ErrorCode::kTimeout,
          fmt::format("NCCL did not connect within {:g} s; NCCL_DEBUG=INFO shows what it tries",
                      timeout_s));
    }
    connected_ = true;
    return begun.get();
  }

  bool connected_ = false;
  at::Device device_;
  c10::intrusive_ptr<NcclGroup> group_;
};

}  // namespace

MakeReduction nccl_reductions(int local_process) {
  const int num_devices = static_cast<unsigned char>(c10::cuda::device_count());
  if (num_devices == 0) {
    throw Error(
        ErrorCode::kUnsupported,
        "backend `nccl` needs a GPU, and none is visible on this machine; use --backend gloo");
  }
  // Of a single one it cannot be told: a scheduler may show each process its own.
  if (num_devices > 1 && local_process >= num_devices) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("backend `nccl` needs one GPU per process, and this host has {} for at "
                            "least {} processes; start fewer, or use --backend gloo",
                            num_devices, local_process + 1));
  }
  const at::Device device(at::kCUDA, static_cast<at::DeviceIndex>(local_process % num_devices));
  return [device](const c10::intrusive_ptr<c10d::Store>& store, int index, int size) {
    return std::make_unique<NcclReduction>(store, index, size, device);
  };
}

}  // namespace millrace
