#include "millrace/methods/out_of_core/emulated_devices.h"

#include <algorithm>
#include <chrono>
#include <map>
#include <thread>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/base/error.h"

namespace millrace::kernels {
namespace {

void copy_tile(const MatrixView& from, const TileShape& shape, float* to, int64_t to_stride) {
  for (int64_t i = 0; i < shape.rows; ++i, to += to_stride) {
    const float* row = from.from(i, 0).data;
    if (from.column_stride == 1) {
      std::copy_n(row, shape.columns, to);
    } else {
      for (int64_t j = 0; j < shape.columns; ++j) {
        to[j] = row[j * from.column_stride];
      }
    }
  }
}

// The data of a copy moves at once. The copy ends when its link, which carries one copy at a time,
// would have delivered it.
class EmulatedTileDevice final : public TileDevice {
 public:
  EmulatedTileDevice(const OutOfCoreConfig& config, double speed)
      : speed_(speed),
        memory_bytes_(config.memory_bytes),
        from_host_{config.host_bytes_per_s},
        to_host_{config.host_bytes_per_s},
        from_peers_{config.peer_bytes_per_s} {}

  int64_t memory_bytes() const override { return memory_bytes_; }

  float* allocate(const TileShape& shape) override {
    used_bytes_ += shape.bytes();
    MILLRACE_CHECK(used_bytes_ <= memory_bytes_, "the arena of an emulated device is full");
    return arena_.emplace_back(std::make_unique_for_overwrite<float[]>(shape.elements())).get();
  }

  Copy upload(const MatrixView& host, const TileShape& shape, float* to) override {
    return start(from_host_, host, shape, to, shape.columns);
  }
  Copy copy_from_peer(const float* from, const TileShape& shape, float* to) override {
    return start(from_peers_, {from, shape.columns}, shape, to, shape.columns);
  }
  Copy download(const float* from, const TileShape& shape, float* host, int64_t stride) override {
    return start(to_host_, {from, shape.columns}, shape, host, stride);
  }

  bool wait(Copy copy, double timeout_s) override {
    const double remaining_s = ends_s_.at(copy) - monotonic_s();
    ends_s_.erase(copy);
    if (remaining_s > timeout_s) {
      return false;
    }
    std::this_thread::sleep_for(std::chrono::duration<double>(remaining_s));
    return true;
  }

  // Takes the product's CPU time divided by the speed. Time lost to other threads, or to a sleep
  // that overshoots, shortens the next sleeps.
  void multiply(const Matmul& product) override {
    const double start_s = monotonic_s() - behind_s_;
    const double cpu_start_s = thread_cpu_s();
    matmul(product);
    const double end_s = start_s + (thread_cpu_s() - cpu_start_s) / speed_;
    std::this_thread::sleep_for(std::chrono::duration<double>(end_s - monotonic_s()));
    behind_s_ = monotonic_s() - end_s;
  }

 private:
  struct Link {
    double bytes_per_s = 0;
    double busy_until_s = 0;
  };

  Copy start(Link& link, const MatrixView& from, const TileShape& shape, float* to,
             int64_t to_stride) {
    link.busy_until_s = std::max(link.busy_until_s, monotonic_s()) +
                        static_cast<double>(shape.bytes()) / link.bytes_per_s;
    copy_tile(from, shape, to, to_stride);
    ends_s_[next_copy_] = link.busy_until_s;
    return next_copy_++;
  }

  double speed_;
  double behind_s_ = 0;
  int64_t memory_bytes_;
  int64_t used_bytes_ = 0;
  std::vector<std::unique_ptr<float[]>> arena_;
  Link from_host_;
  Link to_host_;
  Link from_peers_;
  std::map<Copy, double> ends_s_;
  Copy next_copy_ = 0;
};

}  // namespace

TileDevices emulated_devices(const OutOfCoreConfig& config) {
  TileDevices devices;
  for (const double speed : config.speeds) {
    devices.push_back(std::make_unique<EmulatedTileDevice>(config, speed));
  }
  return devices;
}

}  // namespace millrace::kernels
