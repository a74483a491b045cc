// Exchange: runs the exchange rule of one replica of a stage on tensors: its tasks on the worker's
// thread, its server's, where the rule has one and this is replica 0, on a thread of its own.
//
// One object a replica, used from its rank's thread. Calls come in the order of Rule: begin(), for
// each update ready(), reduce() and step(), then finish(); settle() between segments.
//
// - A replica uses up to three threads. The worker runs the tasks, and exchange/background runs
//   asynchronous reductions in order. On replica 0 a third runs the parameter server, whose failure
//   aborts all waits.
// - A rule's vectors are on the stage's device, where exchange/tensor_vector does their arithmetic
//   with the CPU's roundings. Rules reach single elements through rule/host_copy. The background
//   and server threads have streams of their own.
// - Each thread has its own mailbox channel (`lane`): channel 0 is the schedule's, and each stage's
//   rule has four. Barriers are per channel too, so a background reduction never matches one of the
//   worker's.
// - Evaluation and checkpoints use the rule's consensus weights (`settle`). These temporarily
//   replace the newest version and change no other state.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Stream.h>

#include <cstdint>
#include <exception>
#include <limits>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/comm/exchange/tensor_port.h"
#include "millrace/planning/rule/rule.h"

namespace millrace {

// The all-reduce of `bsp` that overlaps with the backward pass.
struct BucketSetup {
  int64_t bytes = 0;  // Plan::bucket_bytes
  // Two buckets at a time: one is on the link while the other is summed or waits for a thread.
  bool concurrent = true;
  // Communicator::fix_order() holds, so the rank's own thread starts them.
  bool in_fixed_order = false;
};

struct ExchangeSetup {
  std::string rule = "bsp";
  Value rule_options = Value::map();
  uint64_t seed = 1;
  int stage = 0;
  std::vector<int> replicas;  // world ranks, ascending, this one among them
  std::vector<int> nodes;     // of each; empty: all on one
  at::ScalarType dtype = at::kFloat;
  int64_t elements = 0;  // of weights and gradient
  RuleWork work{};       // of an emulated device; called by the server's thread, too
  BucketSetup buckets{};
  at::Device device = at::kCPU;          // of the stage's buffers, and of the rule's own vectors
  std::vector<WeightMatrix> matrices{};  // as in RuleConfig
};

// The stage's flat buffers. In step() `target` becomes the next version; it may be `current`, the
// newest, itself. Elsewhere both are the newest.
struct StageTensors {
  at::Tensor gradient;
  at::Tensor current;
  at::Tensor target;
  // Of the update: mean over this replica's samples; NaN on stages that see none.
  double loss = std::numeric_limits<double>::quiet_NaN();
};

class Exchange {
 public:
  // Collective over the replicas. Throws what find_rule, settle_rule and the rule's factory throw.
  Exchange(const ExchangeSetup& setup, Communicator& communicator);
  // With a rule of one's own; for tests.
  Exchange(const ExchangeSetup& setup, const RuleTraits& traits, std::unique_ptr<Rule> rule,
           Communicator& communicator);
  ~Exchange();

  const RuleTraits& traits() const { return traits_; }
  bool announced() const { return announced_; }  // ready() was called for the update at hand

  // All of these block while the rule waits for others, and throw what the communicator's calls
  // throw. Add to `transfer` what was waited and moved.
  //
  // Of a segment, on the newest weights.
  void begin(const at::Tensor& weights);
  // Elements [range) of the gradient sums are final, and the update's others not all yet: during a
  // backward, for rules that overlap.
  void ready(const Update& update, const StageTensors& tensors, Range range, Transfer& transfer);
  // The schedule's REDUCE: all gradient sums are final. Throws kInternal when called again before
  // step(), which would sum the sums.
  void reduce(const Update& update, const StageTensors& tensors, Transfer& transfer,
              const RangeReduced& on_reduced = {});
  // The schedule's STEP. `optimizer` is called as the rule says, at most from inside this call.
  void step(const Update& update, const StageTensors& tensors, const OptimizerStep& optimizer,
            Transfer& transfer);
  // Of a segment: the newest version itself may change.
  void finish(const StageTensors& tensors, const OptimizerStep& optimizer, Transfer& transfer);
  // Background reductions that were awaited since the last call, in the order of asking.
  std::vector<BesideReduction> take_beside() { return port_.take_beside(); }
  // What the replicas agree on; undefined where their weights are equal anyway.
  at::Tensor settle(const at::Tensor& weights);
  // Rule::keep() between segments, on the newest weights.
  void keep(const at::Tensor& weights, RuleMemory& memory);

 private:
  void bind(const StageTensors& tensors);
  void run(Task task, Transfer& transfer);
  void start_server(const at::Tensor& weights);
  void stop_server();

  RuleTraits traits_;
  std::unique_ptr<Rule> rule_;
  Communicator& communicator_;
  PortPlace place_;
  // Ports outlive what runs on them.
  std::unique_ptr<Communicator> server_communicator_;
  std::unique_ptr<TensorPort> server_port_;  // of replica 0, where the rule serves
  TensorPort port_;
  c10::Stream server_stream_{c10::Stream::DEFAULT, at::Device(at::kCPU)};
  std::thread server_;
  std::exception_ptr server_failure_;  // read after server_ was joined
  bool reduced_ = false;               // REDUCE ran and its STEP has not
  bool announced_ = false;             // parts of the gradient were announced before REDUCE
};

}  // namespace millrace
