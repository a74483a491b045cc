// One thread's copy of a model, a stage a layer, and timed passes through it.
#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <memory>
#include <mutex>
#include <vector>

#include "millrace/model/pass_views.h"
#include "millrace/model/stage.h"
#include "millrace/optim/optimizer.h"
#include "millrace/profiler/profile_model.h"

namespace millrace::internal {

// Repeated times of one layer, in seconds.
struct LayerTimes {
  std::vector<double> forward;
  std::vector<double> input_gradient;
  std::vector<double> weight_gradient;
  std::vector<double> update;
};

// Where the ranks of a machine wait for each other before they update: replicas do so at once, and
// share the memory's bandwidth then. Unlike transport's Meeting it ends without a failure. From any
// thread.
class UpdateBarrier {
 public:
  UpdateBarrier(int ranks, const std::atomic<bool>& done) : ranks_(ranks), done_(done) {}

  // Returns when all have come, or nothing is measured any more.
  void wait();

 private:
  const int64_t ranks_;
  const std::atomic<bool>& done_;
  std::mutex mutex_;
  std::condition_variable changed_;
  int64_t come_ = 0;
};

// One object a thread.
class Passes {
 public:
  Passes(const ProfileRequest& request, UpdateBarrier& meeting, at::Device device);

  // One forward, backward and update through all layers. `times`, by layer; null: warm up only.
  void run(std::vector<LayerTimes>* times);

  std::size_t num_layers() const { return parts_.size(); }
  // All but the times.
  void describe(std::size_t l, LayerProfile& layer) const;
  // Nothing at or below the first weights needs one: what is measured there is no work.
  bool needs_input_gradient(std::size_t l) const;

 private:
  struct Part {
    Stage stage;
    at::Tensor weights;
    at::Tensor sums;
    PassViews weight_views;
    PassViews sum_views;
    Tensors buffers;
    std::unique_ptr<Optimizer> optimizer;  // null for a layer without parameters
    int64_t output_bytes = 0;
    int64_t stash_bytes = 0;
    int64_t kept_bytes = 0;
    int64_t shared_stash_bytes = 0;
  };

  void note_bytes(std::size_t l, const Tensors& outputs, const Stash& stash);
  void note_kept(std::size_t l, const Stash& stash);

  const ProfileRequest& request_;
  UpdateBarrier& meeting_;
  at::Device device_;
  at::ScalarType dtype_;
  std::vector<TensorSpecs> outputs_;  // of each layer
  std::vector<Part> parts_;
  std::vector<int> last_user_;  // per layer: the last one that takes its output
  std::vector<int64_t> indices_;
  std::vector<const void*> seen_;
  Tensors kept_;
};

}  // namespace millrace::internal
