// Worker: executes a lowered schedule on one rank. Holds the rank's stages with their weights,
// the stashes of microbatches in flight, gradients and optimizer state; decides nothing about order
// or versions.
//
// One object a rank, used from one thread at a time; segments (an epoch, an evaluation) run one
// after another.
//
// An example: minibatch 7 on two stages under schedule `pipedream`. schedule/lower has added sends,
// receives and updates, and policy `stash` has given each pass its weight version (`@6`).
//
// 1. Rank 0 runs `0F7@6` on version 6 of its flat weight buffer, saves the activations in a slot,
//    and sends the output.
// 2. Rank 1 runs `1F7@7` and `1B7@7`, and returns the input gradient. `1STEP7@8` writes version 8
//    in place, because nothing reads version 7 later.
// 3. Rank 0 runs `0B7@6` with the stashed version. `0STEP7@8` writes to another buffer if version 7
//    is still needed.
//
// - Draining truncates the same list. Through StepGate the ranks agree on the first step that none
//   has started, and finish all earlier ones. With replicas and no flush, that step must also end a
//   round in every stage.
// - A weight version keeps its buffer while a later action reads it. Layers take weight views as
//   arguments and have an explicit backward, because autograd saves some weights by reference and
//   others by storage.
// - A rank may hold several stages (worker/held_stage), each with its own state. They pass tensors
//   without messages, and still sum gradients in consumer order.
// - A rank whose pass fails sends failure markers in place of tensors and finishes its actions
//   without computing, so no connection closes. With a flush and `bsp`, all ranks vote before any
//   updates. All processes then throw RecoverableError.
// - On a device, the host waits once per step (worker/internal/device_reads). If the ranks must
//   agree on a norm or on the step's success, it waits before the update. Otherwise a flag on the
//   device guards the update, and the host reads losses and checks a step late.
// - worker/step_pause holds the ranks between steps while `on_step` runs. The segment ends only if
//   the callback uses the workers. Meanwhile the other processes repeat the calls that process 0
//   forwards.
// - Without buckets, `bsp` replicas that are threads of one process on the CPU bypass the rule. In
//   worker/update/shared_update each sums, checks and updates its share, in one copy of the
//   optimizer state. Without a flush, it writes the result into the others' weights.
// - A tied weight has one place in the flat buffer of each stage that uses it, so optimizers and
//   versions need no special case. After the reductions, worker/update/tied_gradients adds the
//   stages' gradients in stage order, so the copies stay bitwise equal. The clipping norm and
//   checkpoints count only the owner's. Without a flush, see worker/internal/tied_relay.
// - With dynamic load balancing, worker/dealer assigns microbatches in order to the replica that
//   asks first. All ranks of that replica get the same one. Data, metrics and stopping then follow
//   the microbatch's step, not the rank's own count. Process 0 holds the dealer, and other
//   processes reach it through train/remote_dealer. sim/on_demand decides for both the simulator
//   and the session which schedules allow it.
// - The simulator chooses each link's boundary codec (sim/link_codecs), and a run uses those of its
//   prediction. stage/neighbours encodes and decodes, so stages, backends and checkpoints know
//   nothing of them.
// - A schedule's custom operations are not actions. StageExecutor calls them from the registry
//   runtime/operations within a pass, so validation and simulation do not see them.
// - Ranks, the profiler and a conversion's check take large CPU tensors from a BlockPool
//   (stage/pooled_tensors). Sizes depend on the live rows, so buffers are not planned per shape.
//   _training/initial_weights keeps the module's idle weights in a private file mapping.
// - Team pins each rank to the CPUs from train/prepare/core_sharing. A helper thread that a rank
// may
//   start calls `unpin_thread` first.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/core/schedule.h"
#include "millrace/model/model.h"
#include "millrace/planning/collective/boundary_codec.h"
#include "millrace/planning/schedule/interpret.h"
#include "millrace/runtime/stage/failure.h"
#include "millrace/runtime/stage/recorder.h"
#include "millrace/runtime/worker/board.h"
#include "millrace/runtime/worker/dealer.h"
#include "millrace/runtime/worker/emulated_device.h"
#include "millrace/runtime/worker/feed.h"
#include "millrace/runtime/worker/gate.h"
#include "millrace/runtime/worker/held_stage.h"
#include "millrace/runtime/worker/step_pause.h"
#include "millrace/runtime/worker/update/tied_gradients.h"

namespace millrace {

// Sees every update, for verification. Called on the rank's thread; must be thread-safe over ranks.
class UpdateObserver {
 public:
  virtual ~UpdateObserver() = default;
  // `replica` is the rank's place among the stage's: where layers are split, replica by replica the
  // parts. `step` is the last one that the update applies; `gradient_sum` what it is about to
  // divide by `samples`; `before` the weights it is added to. Tensors are on the host.
  virtual void before_update(int stage, int replica, int64_t step, const at::Tensor& gradient_sum,
                             double samples, const at::Tensor& before) = 0;
  virtual void after_update(int stage, int replica, int64_t step, const at::Tensor& after) = 0;
};

struct WorkerSetup {
  const Model* model = nullptr;     // outlives the worker
  std::vector<StageSetup> stages;   // that the rank holds, ascending
  std::vector<int> stage_of_layer;  // of every layer of the model
  // Of every stage: its ranks that have this rank's part, ascending. Needed for tied weights.
  std::vector<std::vector<int>> stage_replicas;
  std::vector<int> used_ranks;   // of all stages, ascending; needed for the gradient norm
  MethodOptions policy_options;  // those that are set
  std::string rule = "bsp";
  Value rule_options = Value::map();
  BucketSetup buckets;
  LinkCodecs link_codecs{};  // in training; evaluation sends uncompressed tensors
  // Whether `bsp` may fuse its update with the reduction. Requires the CPU and no emulation.
  bool fuses_updates = false;
  bool has_one_version = false;   // of the weights: the policy is `flush`
  std::vector<int> node_of_rank;  // of every rank of the run; empty: all on one
  TrainConfig train;              // its optimizer, clip_norm and on_nonfinite
  // Replaces train.clip_norm where each replica clips its own gradient (rule/local_clipping.h).
  std::optional<double> local_clip_norm;
  Recompute recompute = Recompute::kNothing;
  uint64_t seed = 1;
  at::Device computes_on = at::kCPU;  // the rank's stages
  double trace_origin_s = 0;
  std::size_t max_trace_events = 200000;
  // Deliberate faults of `verify --break`: an extra division of every gradient by the update's
  // samples.
  bool divide_twice = false;
  std::optional<EmulatedDevice> device;  // what the rank's actions take the time of
  bool recovers = false;                 // segments may be TrainSegment::atomic
  bool measures_stash = false;           // walks all stashes at every action
  // Called before every action of training, if set; for tests.
  std::function<void(const Action& action)> before_action;
};

// What a segment of training needs besides the schedule. Pointers outlive the segment; observer may
// be null.
struct TrainSegment {
  const LoweredSegment* schedule = nullptr;
  const Feed* feed = nullptr;
  int64_t num_steps = 0;
  PartSource* dealer = nullptr;  // null: every replica takes its own part of each step
  const LrSchedule* lr = nullptr;
  int64_t first_step = 0;  // the run's number of the segment's step 0: keys random draws, and `lr`
  LossScale loss_scale{};  // of the first step, under fp16
  StepGate* gate = nullptr;
  StepReporter* board = nullptr;
  UpdateObserver* observer = nullptr;
  StepOverrides overrides{};
  StepPause* pause = nullptr;      // if set, it supplies the overrides
  FailureLog* failures = nullptr;  // null: a failure aborts the world
  // All ranks agree that a step has succeeded before any of them updates. One that has not ends the
  // segment and does not count.
  bool atomic = false;
  // A segment of one step leaves its mean gradient in HeldStage::gradient, and does not update.
  bool keeps_gradients = false;
};

// The optimizer's settings in a segment's step: its overrides or those of its batch, with their
// rates scaled as the learning rate schedule scales `base_lr`. `lr` is the first group's rate.
struct StepSettings {
  double lr = 0;
  std::vector<OptimizerSettings> groups{};
};
StepSettings step_settings(const TrainSegment& segment, int64_t step, double base_lr);

// Whether the ranks compute the norm of the whole gradient before every update: to clip it, or to
// agree on skipping the update.
bool needs_gradient_norm(const TrainConfig& config);
// Whether updates with a non-finite loss or gradient are skipped.
bool skips_nonfinite(const TrainConfig& config);
// Whether an update with that norm is skipped.
bool skips_update(const TrainConfig& config, double gradient_norm);

class Worker {
 public:
  // Collective over the replicas of each stage that has several, over a replica's parts, and over
  // all used ranks when the gradient norm is computed (makes their groups).
  Worker(const WorkerSetup& setup, Communicator& communicator);
  ~Worker();

  // Runs the rank's actions; returns the number of steps of its own that it did. Errors carry rank,
  // stage, microbatch, action. A device may still be running the last update: the recorder is
  // complete after a wait for it and Recorder::end_device_timing().
  int64_t train(const TrainSegment& segment);

  // Forward-only on the newest weights over microbatches 0..num_microbatches-1 of the feed; sums of
  // the last stage's rank, zeros elsewhere. `model` is the setup's, or its form for evaluation or
  // prediction. With `outputs` the feed has no targets, and the last
  // stage stores the model's outputs for each microbatch that it ran there instead.
  LossSums evaluate(const LoweredSchedule& lowered, const Feed& feed, const Model& model,
                    std::vector<Tensors>* outputs = nullptr, FailureLog* failures = nullptr);

  // Gives all replicas their consensus weights and a new exchange rule. Collective over them.
  void restart_rules();

  // After the last train(). All ranks that hold a stage have the same.
  const LossScale& loss_scale() const { return loss_scale_; }
  // One of the rank's stages. Throws kInternal for another one.
  HeldStage& held(int stage);
  const HeldStage& held(int stage) const;
  const Recorder& recorder() const { return recorder_; }
  Recorder& recorder() { return recorder_; }
  // Most bytes that all stashes held at once; 0 unless the setup measures_stash.
  int64_t peak_stash_bytes() const { return peak_stash_bytes_; }
  // Most bytes, each part's own, of weights, gradients and optimizer state while training.
  const MemoryUse& peak_memory() const { return peak_memory_; }

 private:
  class Training;
  class Evaluation;
  void note_memory();
  // Under emulation, waits until the action would end on the emulated device.
  void finish(const Action& action, int64_t step, int64_t samples, double start_s) const;

  WorkerSetup setup_;
  Communicator* communicator_;
  std::vector<std::unique_ptr<HeldStage>> stages_;
  std::unique_ptr<Group> norm_group_;  // all used ranks, for the norm and atomic steps; or null
  TiedGradients ties_;
  Recorder recorder_;
  LossScale loss_scale_;
  int64_t peak_stash_bytes_ = 0;
  MemoryUse peak_memory_;
};

}  // namespace millrace
