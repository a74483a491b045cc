// RecordedRun: copies of what every update of a run read and made, for `verify`. Ranks' threads
// write at once; read once they are done.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>
#include <mutex>
#include <utility>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/runtime/worker/worker.h"

namespace millrace::internal {

class RecordedRun final : public UpdateObserver {
 public:
  // One step of a replica's optimizer, as a rule asked for it.
  struct OptimizerCall {
    int64_t step = 0;  // of the update at hand
    at::Tensor mean_gradient;
    at::Tensor before;        // the weights that it was given
    at::Tensor gradient_sum;  // undefined unless sums are kept
    double samples = 0;
  };

  explicit RecordedRun(bool keeps_sums = false) : keeps_sums_(keeps_sums) {}

  void before_update(int stage, int replica, int64_t step, const at::Tensor& gradient_sum,
                     double samples, const at::Tensor& before) override {
    OptimizerCall call{step, gradient_sum.div(samples), before.clone(),
                       keeps_sums_ ? gradient_sum.clone() : at::Tensor(), samples};
    const std::lock_guard<std::mutex> lock(mutex_);
    calls_[{stage, replica}].push_back(std::move(call));
  }

  void after_update(int stage, int replica, int64_t step, const at::Tensor& after) override {
    at::Tensor copy = after.clone();
    const std::lock_guard<std::mutex> lock(mutex_);
    after_[{stage, replica}][step] = std::move(copy);
  }

  // Keeps a replica's weights at the end of the run. A rule may change them after the last update.
  void set_last(int stage, int replica, const at::Tensor& weights) {
    last_[{stage, replica}] = weights.clone();
  }

  // Collective: moves the recordings of all processes to process 0.
  void gather(World& world);

  // In the order of making.
  const std::vector<OptimizerCall>& calls(int stage, int replica) const {
    static const std::vector<OptimizerCall> none;
    const auto found = calls_.find({stage, replica});
    return found == calls_.end() ? none : found->second;
  }
  // The weights after each update, by its last step.
  const std::map<int64_t, at::Tensor>& after(int stage, int replica) const {
    return after_.at({stage, replica});
  }
  const at::Tensor& last(int stage, int replica) const { return last_.at({stage, replica}); }

 private:
  bool keeps_sums_;
  std::mutex mutex_;
  std::map<std::pair<int, int>, std::vector<OptimizerCall>> calls_;  // by stage and replica
  std::map<std::pair<int, int>, std::map<int64_t, at::Tensor>> after_;
  std::map<std::pair<int, int>, at::Tensor> last_;
};

}  // namespace millrace::internal
