// One thread's copy of a group of layers, a stage a layer, and passes through it.
#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "millrace/model/layer_groups.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/stage.h"
#include "millrace/runtime/profiler/profile_model.h"

namespace millrace::internal {

// Repeated times of one layer, in seconds.
struct LayerTimes {
  std::vector<double> forward;
  std::vector<double> input_gradient;
  std::vector<double> weight_gradient;
  std::vector<double> update;
};

// Where the ranks of a machine wait for each other before a pass, and before they update: replicas
// do so at once, and share the memory's bandwidth then. Unlike transport's Meeting it ends without
// a failure. From any thread.
class UpdateBarrier {
 public:
  UpdateBarrier(int ranks, const std::atomic<bool>& done) : ranks_(ranks), done_(done) {}

  // Returns true when all have come, or false when nothing is measured any more.
  bool wait();

 private:
  const int64_t ranks_;
  const std::atomic<bool>& done_;
  std::mutex mutex_;
  std::condition_variable changed_;
  int64_t come_ = 0;
};

// One object a thread. Lists are by place in the group.
class Passes {
 public:
  // Allocates the weights. Gradients and optimizer state follow with the first backward.
  Passes(const ProfileRequest& request, const std::vector<int>& layers, at::Device device);

  // One forward, which fills in the bytes of parameters, outputs and stashes, and advances
  // `activations` past the group. Returns each layer's OperatorWatch::calls(). `stashed` has the
  // activations that an earlier layer saved, and is updated too.
  std::vector<std::string> survey(Activations& activations, Tensors& stashed,
                                  std::span<LayerProfile> layers);

  // One forward, backward and update, which fills in the kept and the workspace bytes. Its times
  // include the counting.
  std::vector<LayerTimes> count_bytes(const Activations& inputs, UpdateBarrier& meeting,
                                      std::span<LayerProfile> layers);
  // The same, only timed. `times` may be null.
  void run(const Activations& inputs, UpdateBarrier& meeting, std::vector<LayerTimes>* times);

 private:
  struct Part {
    int layer;
    Stage stage;
    at::Tensor weights{};
    WeightViews weight_views{};
    Tensors buffers{};
    at::Tensor sums{};
    WeightViews sum_views{};
    std::unique_ptr<Optimizer> optimizer{};  // null for a layer without parameters
    // By the number of samples. They stand in for the gradients of the groups after this one.
    std::map<int64_t, std::vector<BorderGradient>> from_later{};
    Stash stash{};
    int64_t updated_elements = 0;  // the first of the weights, whose time stands for all
  };
  using Phase = std::vector<double> LayerTimes::*;
  // Runs `work`, which is that phase of that layer.
  using Observer = std::function<void(std::size_t l, Phase, const std::function<void()>& work)>;

  Tensors forward(Part& part, const Activations& activations) const;
  void prepare_backward(Part& part) const;
  std::vector<BorderGradient> later_gradients(const Part& part, const Tensors& outputs) const;
  // Returns how long it waited for other ranks before the update.
  double step(Activations activations, UpdateBarrier& meeting, const Observer& observe);
  void backward(int64_t samples, const Observer& observe);
  double time_phase(std::size_t l, Phase phase, const std::function<void()>& work) const;
  void update(Part& part) const;

  const ProfileRequest& request_;
  at::Device device_;
  double (*now_s_)();
  std::vector<int> last_users_;
  std::vector<Part> parts_;
};

}  // namespace millrace::internal
