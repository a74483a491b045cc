#include "millrace/comm/c10d/nccl_backend.h"

#include <c10/core/DeviceGuard.h>
#include <c10/cuda/CUDAFunctions.h>
#include <c10/cuda/CUDAStream.h>
#include <fmt/format.h>
#include <nccl.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <future>
#include <map>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"

namespace millrace {
namespace {

// Returns whether the call is complete.
bool check_nccl(ncclResult_t result) {
  if (result != ncclSuccess && result != ncclInProgress) {
    throw Error(ErrorCode::kPeerLost,
                fmt::format("NCCL failed: {} ({}); check that every process has its own GPU, and "
                            "set NCCL_DEBUG=INFO for details",
                            ncclGetErrorString(result), ncclGetLastError(nullptr)));
  }
  return result == ncclSuccess;
}

// Whether NCCL has finished the communicator's last call on the host.
bool is_ready(ncclComm_t communicator) {
  ncclResult_t state = ncclSuccess;
  check_nccl(ncclCommGetAsyncError(communicator, &state));
  return check_nccl(state);
}

template <class Done>
void poll_until(const Watchdog& watchdog, const Done& done) {
  constexpr double kSpinS = 1e-3;
  const double start_s = monotonic_s();
  while (!done()) {
    watchdog();
    if (monotonic_s() - start_s < kSpinS) {
      std::this_thread::yield();
    } else {
      std::this_thread::sleep_for(std::chrono::microseconds(50));
    }
  }
}

// Ends a communicator and its running kernel. NCCL may hang in this, hence the thread.
void abort_communicator(ncclComm_t communicator, at::Device device) {
  if (communicator == nullptr) {
    return;
  }
  std::packaged_task<void()> task([communicator, device] {
    const c10::DeviceGuard guard(device);
    ncclCommAbort(communicator);
  });
  const std::future<void> ended = task.get_future();
  std::thread(std::move(task)).detach();
  ended.wait_for(std::chrono::seconds(5));
}

ncclDataType_t nccl_dtype(at::ScalarType dtype) {
  switch (dtype) {
    case at::ScalarType::Half:
      return ncclFloat16;
    case at::ScalarType::BFloat16:
      return ncclBfloat16;
    case at::ScalarType::Float:
      return ncclFloat32;
    default:
      MILLRACE_CHECK(dtype == at::kDouble, "an all-reduce's dtype");
      return ncclFloat64;
  }
}

class NcclBackend final : public DeviceBackend {
 public:
  NcclBackend(c10::intrusive_ptr<c10d::Store> store, int process, at::Device device)
      : store_(std::move(store)),
        process_(process),
        device_(device),
        stream_(c10::cuda::getStreamFromPool(/*isHighPriority=*/true, device.index())) {}

  // Unlike ncclCommDestroy, an abort does not need the other processes.
  ~NcclBackend() override {
    for (const auto& [processes, communicator] : communicators_) {
      abort_communicator(communicator, device_);
    }
  }

  std::string name() const override { return "nccl"; }
  at::Device device() const override { return device_; }

  void send(int process, const at::Tensor& tensor, const Watchdog& watchdog) override {
    run(pair_with(process), watchdog, [&](ncclComm_t communicator) {
      return ncclSend(tensor.const_data_ptr(), tensor.nbytes(), ncclUint8, index_in_pair(process),
                      communicator, stream_.stream());
    });
  }

  void receive(int process, const at::Tensor& tensor, const Watchdog& watchdog) override {
    run(pair_with(process), watchdog, [&](ncclComm_t communicator) {
      return ncclRecv(tensor.data_ptr(), tensor.nbytes(), ncclUint8, index_in_pair(process),
                      communicator, stream_.stream());
    });
  }

  void all_reduce_sum(const std::vector<int>& processes, const at::Tensor& tensor,
                      const Watchdog& watchdog) override {
    const ncclDataType_t dtype = nccl_dtype(tensor.scalar_type());
    run(processes, watchdog, [&](ncclComm_t communicator) {
      return ncclAllReduce(tensor.const_data_ptr(), tensor.data_ptr(),
                           static_cast<std::size_t>(tensor.numel()), dtype, ncclSum, communicator,
                           stream_.stream());
    });
  }

 private:
  std::vector<int> pair_with(int process) const {
    return {std::min(process, process_), std::max(process, process_)};
  }
  int index_in_pair(int process) const { return process < process_ ? 0 : 1; }

  template <class Call>
  void run(const std::vector<int>& processes, const Watchdog& watchdog, const Call& call) {
    const c10::DeviceGuard guard(device_);
    ncclComm_t& communicator = communicators_[processes];
    try {
      if (communicator == nullptr) {
        connect(processes, communicator, watchdog);
      }
      // Outside a group, a non-blocking send may report success before its kernel is queued.
      check_nccl(ncclGroupStart());
      const ncclResult_t queued = call(communicator);
      const ncclResult_t ended = ncclGroupEnd();
      check_nccl(queued);
      check_nccl(ended);
      poll_until(watchdog, [&] { return is_ready(communicator) && stream_.unwrap().query(); });
    } catch (...) {
      abort_communicator(std::exchange(communicator, nullptr), device_);
      throw;
    }
  }

  void connect(const std::vector<int>& processes, ncclComm_t& communicator,
               const Watchdog& watchdog) {
    const auto index = static_cast<int>(std::ranges::find(processes, process_) - processes.begin());
    ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
    config.blocking = 0;
    check_nccl(ncclCommInitRankConfig(&communicator, static_cast<int>(processes.size()),
                                      shared_id(processes), index, &config));
    poll_until(watchdog, [&] { return is_ready(communicator); });
  }

  // The first process makes it. The store's wait has the world's timeout and ends with an abort.
  ncclUniqueId shared_id(const std::vector<int>& processes) {
    std::string key = "processes";
    for (const int process : processes) {
      key += fmt::format(" {}", process);
    }
    ncclUniqueId id{};
    if (processes.front() == process_) {
      check_nccl(ncclGetUniqueId(&id));
      store_->set(key, std::string(id.internal, sizeof(id.internal)));
    } else {
      const std::string bytes = store_->get_to_str(key);
      MILLRACE_CHECK(bytes.size() == sizeof(id.internal), "the size of NCCL's id");
      std::memcpy(id.internal, bytes.data(), bytes.size());
    }
    return id;
  }

  const c10::intrusive_ptr<c10d::Store> store_;
  const int process_;
  const at::Device device_;
  const c10::cuda::CUDAStream stream_;
  std::map<std::vector<int>, ncclComm_t> communicators_;  // by processes; null: not connected
};

}  // namespace

MakeDeviceBackend nccl_backend(c10::intrusive_ptr<c10d::Store> store, int process) {
  const int num_devices = static_cast<unsigned char>(c10::cuda::device_count());
  if (num_devices == 0) {
    throw Error(
        ErrorCode::kUnsupported,
        "backend `nccl` needs a GPU, and none is visible on this machine; use --backend gloo");
  }
  return [store = std::move(store), process,
          num_devices](int place) -> std::unique_ptr<DeviceBackend> {
    // With one visible GPU, a scheduler may have given each process its own.
    if (num_devices > 1 && place >= num_devices) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("backend `nccl` needs one GPU per process, and this host has {} for "
                              "at least {} processes; start fewer, or use --backend gloo",
                              num_devices, place + 1));
    }
    const at::Device device(at::kCUDA, static_cast<at::DeviceIndex>(place % num_devices));
    return std::make_unique<NcclBackend>(store, process, device);
  };
}

}  // namespace millrace
