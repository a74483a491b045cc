// The weight gradients of a call. A layer's sums are made when its backward pass first needs them,
// in memory that activations have freed. Replicas in one process add theirs as they finish them, so
// that together they hold about one copy.
#pragma once

#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <vector>

#include "millrace/model/pass_parameters.h"
#include "millrace/model/unwritten_sums.h"
#include "millrace/runtime/call/call.h"

namespace millrace::internal {

// Takes each layer's sums as soon as its last pass has finished them.
class GradientSink {
 public:
  virtual ~GradientSink() = default;
  virtual void add(int replica, int layer, StateDict sums) = 0;
};

// Collects the finished sums of a stage's replicas, which are numbered from 0. Thread-safe.
class ReplicaGradients final : public GradientSink {
 public:
  explicit ReplicaGradients(int replicas) : replicas_(replicas) {}

  // A replica that is ahead of another also adds up, in replica order, the layers that all have
  // finished. The slowest never does.
  void add(int replica, int layer, StateDict sums) override;
  // Appends what each replica's terms have become. Their sum in this order is the gradient.
  void take_results(std::vector<CallResult>& results);

 private:
  using Terms = std::map<int, StateDict>;  // by replica

  const int replicas_;
  std::mutex mutex_;
  std::map<int, Terms> waiting_;  // by layer
  std::vector<Terms> complete_;
  StateDict added_;
};

// One stage's weights and sums, on one rank during one phase.
class CallParameters final : public PassParameters {
 public:
  struct Sharing {
    GradientSink* gradients = nullptr;
    int replica = 0;
  };

  // With `widens`, the sums of 16-bit weights are in float32. `before_layer` gets the place of each
  // layer in the stage, before every pass through it.
  CallParameters(const Stage& stage, const StateDict& tensors, bool widens,
                 UnwrittenSums& unwritten, Sharing sharing, std::function<void(int)> before_layer);

  void enter(Pass /*pass*/, int layer) override { before_layer_(layer); }
  const Tensors& weights(int layer) override { return weights_.at(layer); }
  const Tensors& sums(int layer) override;
  void leave(Pass pass, int layer) override;

  // The next backward or weight-gradient pass is the last.
  void expect_last_pass() { is_last_pass_ = true; }
  // Passes that are skipped after a failure then allocate nothing.
  void stop_sharing() { sharing_ = {}; }
  // Returns the sums that it has not shared, in the dtypes of their weights.
  StateDict take_sums();

 private:
  StateDict take_sums(int layer);

  WeightViews weights_;
  std::vector<std::vector<std::string>> names_;  // of the sums that have not been taken
  WeightViews sums_;
  bool widens_;
  bool is_last_pass_ = false;
  UnwrittenSums& unwritten_;
  Sharing sharing_;
  std::function<void(int)> before_layer_;
};

}  // namespace millrace::internal
