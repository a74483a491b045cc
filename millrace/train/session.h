// Session: a model spread over the ranks of a world, trained and evaluated segment by segment. Each
// process of the world has a session of the same setup, whose calls are made in the same order
// everywhere; each runs its own ranks.
//
// Used from one thread; the ranks run on threads of their own inside the calls and are joined
// before a call returns.
#pragma once

#include <exception>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "millrace/checkpoint/named_tensor.h"
#include "millrace/collective/boundary_codec.h"
#include "millrace/comm/world.h"
#include "millrace/core/events.h"
#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"
#include "millrace/core/schedule.h"
#include "millrace/core/trace.h"
#include "millrace/data/dataset.h"
#include "millrace/data/order.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/model/device.h"
#include "millrace/model/model.h"
#include "millrace/runtime/feed/batch_source.h"
#include "millrace/runtime/feed/stream_feed.h"
#include "millrace/runtime/team.h"
#include "millrace/runtime/worker.h"
#include "millrace/train/coordination.h"
#include "millrace/train/emulation.h"
#include "millrace/train/state/state_transfer.h"

namespace millrace {

class LocalPartitions;  // methods/gnn/torch/runtime/partition_feed.h
class ReplicaLoaders;   // methods/gnn/torch/runtime/sampled_feed.h

struct SessionSetup {
  const Model* model = nullptr;  // outlives the session
  // With plan.workers ranks; outlives the session, and is of no use after it failed. Null: a world
  // of this process alone, with `timeout_s`.
  World* world = nullptr;
  Plan plan;
  std::string policy;  // empty: the schedule's own
  MethodOptions policy_options{};
  TrainConfig train;
  double timeout_s = 60;                       // deadline of every wait on another rank
  bool on_demand = false;                      // [parallel] deal
  bool balances_samples = false;               // [parallel] assignment
  bool divide_twice = false;                   // `verify --break scale`
  const EmulationConfig* emulation = nullptr;  // null: real devices; read by the constructor only
  bool measures_stash = false;                 // for Worker::peak_stash_bytes
  // Called before every action of training, on its rank's thread, if set; for tests.
  std::function<void(int rank, const Action& action)> before_action{};
  bool pins_threads = false;  // where the ranks take all cores; equal in all processes
  // Of a graph run. The graph outlives the session. A full-graph method divides it if no division
  // is given.
  const gnn::Graph* graph = nullptr;
  std::shared_ptr<const gnn::Division> division{};
  GraphConfig graph_options{};  // read under bgl only
  LinkCodecs link_codecs{};     // equal in all processes
  bool recovers = false;        // from failed passes and saves; see Session::recovers()
};

// How Session::train() runs. Equal in all processes.
struct SegmentOptions {
  // Read when the segment begins, and in process 0 after each pause. May be null.
  const StepOverrides* overrides = nullptr;
  bool pauses = false;           // the ranks wait while on_step runs, if Session::can_pause()
  bool keeps_gradients = false;  // see TrainSegment
};

// The setup that trains `model` under `plan` as `config` says. Every session of a configured run is
// made from this.
SessionSetup session_setup(const Model& model, const Plan& plan, const RunConfig& config);

// Where a segment begins in its run.
struct RunPosition {
  int64_t step = 0;  // updates done
  int64_t epoch = 0;
  int64_t step_in_epoch = 0;
  int64_t steps_per_epoch = 0;  // 0: unknown
};

// What replicas have beside the state that any layout can load: their own weights and optimizer
// state where these differ, what exchange rules keep (Rule::keep), and embedding stores.
struct ReplicaState {
  // Rule and options; layers, ranks and processes of the stages: equal where it can be loaded.
  Value layout = Value::map();
  // Flat, by "stage0.replica1.part0/" and "weights", an optimizer's buffer, or "rule/" or
  // "store/" and what the rule or the embedding store calls it.
  std::vector<NamedTensor> tensors;
};

// By tensor name: what copies a whole tensor's values to all its places in this process.
using TensorLoaders = std::map<std::string, std::function<void(const at::Tensor&)>>;

class Session {
 public:
  explicit Session(const SessionSetup& setup);
  ~Session();

  // The batches that this session's plan takes from a training set, which must outlive the source.
  std::unique_ptr<BatchSource> source(const Dataset& train) const;

  // Trains the run's steps [first_step, first_step + num_steps), at most source.max_steps(), and
  // drains. Returns the steps done, the same in all processes: fewer when a stop was requested in
  // one of them, then a multiple of the replicas' rounds. Steps are told in the leading process
  // only. Throws the first cause when a rank fails; the session is unusable afterwards.
  int64_t train(const BatchSource& source, int64_t first_step, int64_t num_steps,
                const Callback& callback, UpdateObserver* observer = nullptr);
  // The same for steps of one epoch of independent samples, in a given order.
  int64_t train(const Dataset& dataset, const SampleOrder& order, int64_t epoch, int64_t first_step,
                int64_t num_steps, const Callback& callback, UpdateObserver* observer = nullptr);

  // The same for the next steps of a stream, at most `num_steps`. Advances the feed past them.
  int64_t train(StreamFeed& feed, const RunPosition& position, int64_t num_steps,
                const LrSchedule& lr, const Callback& callback, UpdateObserver* observer = nullptr);
  // Collective, between segments: streams now train this model, which must outlive its use. Throws
  // RecoverableError unless its stages have the parameters and buffers of the setup's model.
  void use_model(const Model& model);
  void set_options(const SegmentOptions& options) { options_ = options; }
  // Whether every step is complete before the next begins: with a flush, and without a parameter
  // server, an asynchronous rule or dynamic load balancing.
  bool can_pause() const;
  // From a hook of train(): whether the ranks may be computing.
  bool is_computing() const;
  // From on_step, during a pause: ends the segment with this step, in all processes. The session
  // is then between segments.
  void end_paused_segment();

  // Whether a failed pass or a non-finite loss or gradient leaves the session usable. train() then
  // returns early, and evaluation and prediction throw RecoverableError. Never on graphs or
  // emulated devices.
  bool recovers() const;
  // Why the last train() returned early; the same in all processes.
  std::optional<Error> take_failure() { return std::exchange(failure_, std::nullopt); }
  bool has_flush() const { return schedule_.flush; }
  // Whether replicas exchange by another rule than bsp.
  bool has_rule() const { return setup_.plan.rule != "bsp" && setup_.plan.max_replicas() > 1; }

  // Of the next step, under fp16; the same in all processes.
  const LossScale& loss_scale() const { return loss_scale_; }
  void set_loss_scale(const LossScale& scale) { loss_scale_ = scale; }
  // Into how many parts a step's batch is cut.
  int64_t num_parts() const { return schedule_.num_microbatches; }

  // Every sample exactly once, in the microbatches of `batch`, on the weights that the replicas
  // agree on; sums over all, in every process. Training then goes on from its own.
  LossSums evaluate(const Dataset& dataset, int64_t batch,
                    const std::function<bool()>& stop_requested = {});
  // The same for the rest of a stream's epoch.
  LossSums evaluate(BatchStream& stream, const std::function<bool()>& stop_requested = {});

  // The model's outputs for each microbatch of a stream without targets, in every process.
  // None after a stop request.
  std::vector<Tensors> predict(BatchStream& stream,
                               const std::function<bool()>& stop_requested = {});

  // On a graph these two take the place of evaluate() and predict(). Each is exact, and leaves the
  // embedding stores as they are. A split lists labelled nodes, ascending; `nodes` are from
  // checked_nodes().
  std::vector<LossSums> evaluate_nodes(const std::vector<std::span<const gnn::Node>>& splits);
  at::Tensor predict_nodes(const at::Tensor& nodes);
  // Whether the embedding stores carry rows from one step to the next.
  bool keeps_stale_rows() const;
  // Under bgl, lines for the user about the cache, the requests and the loader. Collective.
  std::vector<std::string> sampling_notes();

  // Collective: returns the logical OR of `flag` over all processes.
  bool all_reduce_or(bool flag);

  // This process's share of the state: all weights, as the replicas agree on them, and what the
  // optimizer keeps for each, then all buffers, from replica 0 of each stage. Collective; replicas
  // hold the average of their buffers afterwards. The values are views of the session's memory,
  // on its devices.
  std::vector<StatePiece> state_pieces();
  // The whole state on the host in process 0, and nothing in the others. Collective.
  std::vector<NamedTensor> state();
  // The same in every process; with `names`, only those tensors.
  std::vector<NamedTensor> state_everywhere(const std::set<std::string>& names = {});
  // Only for the tensors of which this process holds a part. Shapes and dtypes must fit.
  TensorLoaders loaders();
  // Calls the loaders that have a value, and returns their number.
  std::size_t load(const StateDict& values);
  // Makes the optimizers keep the buffers that these tensors need, such as "fc.weight/velocity".
  void keep_optimizer_state(const std::vector<TensorEntry>& tensors);
  // See Worker::restart_rules(). Collective.
  void restart_rules();
  // See Trainer::aliases().
  StateDict aliases();
  bool has_aliases() const { return has_aliases_; }
  // After a segment that kept them: the mean gradients, in process 0. Collective.
  StateDict gradients();
  // Returns a function that gives the buffers here their present values again.
  std::function<void()> back_up_buffers();

  // Of the replicas in this process. Collective, between segments.
  ReplicaState replica_state();
  Value replica_layout() const;
  // Whether that tensor of a ReplicaState belongs to this process.
  bool holds_replica_of(const std::string& name);
  // Puts what it holds of the replicas here in their places, after load(). False, and nothing
  // done, when it is of another rule or layout. Throws kBadFile.
  bool load_replicas(const ReplicaState& state);

  // Of everything trained so far. Collective; only process 0 gets all ranks. Of emulated devices,
  // in their own seconds.
  Trace trace() const;
  // Of some of its steps, each rank's times a step (num_steps 1): Recorder::recent_steps() of all
  // ranks of this process, once they have done them. Also from a hook of train().
  std::optional<Trace> recent_steps() const;
  // Of all processes' ranks; between calls of train(), in every process.
  std::optional<Trace> all_recent_steps() const;
  // Which steps these are next, as Recorder::look_anew() takes it. Between calls of train().
  void look_anew(int64_t skipped, int64_t until);
  World& world() const { return *world_; }
  // Of this process:
  const Worker& worker(int rank) const;
  // What the rank that holds the stage's replica, or that part of it, keeps.
  HeldStage& held(int stage, int replica = 0, int part = 0);

 private:
  void run(const std::function<void(int)>& work);
  int64_t run_segment(const TrainSegment& segment, StepBoard& board);
  int64_t train_steps(const Feed& feed, StreamFeed* stream, const RunPosition& position,
                      int64_t num_steps, const LrSchedule& lr, const Callback& callback,
                      UpdateObserver* observer);
  class RunningSegment;
  bool is_atomic(int64_t num_steps) const;
  std::vector<HeldStage*> held_stages();
  void spread_aliases();
  // Returns the feed of the next batches, at most so many, and their number; 0 at the end.
  using NextWindow = std::function<std::pair<const Feed*, int64_t>(int64_t max_batches)>;
  LossSums run_forward(const Model& model, const NextWindow& next_window,
                       const std::function<bool()>& stop_requested, std::vector<Tensors>* outputs);
  LossSums run_forward(const Model& model, BatchStream& stream,
                       const std::function<bool()>& stop_requested, std::vector<Tensors>* outputs);
  std::vector<Tensors> gather_outputs(std::vector<Tensors> outputs);
  void check_same_partitions(const std::vector<int32_t>& parts);
  void make_loaders();
  LossSums forward_neighbourhoods(std::span<const gnn::Node> nodes, std::vector<Tensors>* outputs);
  at::Tensor predict_neighbourhoods(const at::Tensor& nodes);
  void load_partitions();
  std::shared_ptr<const LocalPartitions> local_partitions(const gnn::Division& division) const;
  using TakeOutputs =
      std::function<void(std::size_t partition, const gnn::Block& block, const Tensors& outputs)>;
  void forward_graph(const TakeOutputs& take);
  std::string store_layout() const;
  LossSums sum_over_processes(const LossSums& own);
  void share_loss_scale();
  void report_stalls(const Callback& callback);
  void average_buffers();
  class SettledWeights;
  std::map<std::pair<int, int>, at::Tensor> settle();
  void visit_replicas(const std::function<void(const std::string& prefix, int rank, int stage,
                                               HeldStage& held)>& visit);
  int num_replicas(int stage) const;
  int rank_of(int stage, int replica, int part = 0) const;
  bool is_here(int rank) const;

  SessionSetup setup_;
  const Model* trained_ = setup_.model;
  std::vector<int> stage_of_layer_;
  Schedule schedule_;  // made once: a schedule's file may change while a run lasts
  std::vector<StageLink> links_;
  std::unique_ptr<Emulation> emulation_;  // null: real devices
  std::unique_ptr<World> own_world_;      // null: the setup's
  World* world_;
  std::unique_ptr<Coordination> coordination_;
  std::vector<int> ranks_;                                    // of this process, used ones
  std::vector<std::unique_ptr<Communicator>> communicators_;  // by rank; null when idle
  std::vector<DeviceStream> streams_;  // by rank; all of its work on the device runs there
  std::shared_ptr<const LocalPartitions> partitions_;        // null without a full-graph method
  std::shared_ptr<const LocalPartitions> whole_partitions_;  // of one chunk each, once evaluated
  std::shared_ptr<ReplicaLoaders> subgraph_loaders_;         // null unless under bgl
  std::vector<std::unique_ptr<Worker>> workers_;
  Team team_;
  LossScale loss_scale_{.scale = setup_.train.loss_scale};
  double waits_told_s_ = 0;
  SegmentOptions options_;
  RunningSegment* running_ = nullptr;  // during train()
  std::optional<Error> failure_;
  bool has_aliases_ = false;
  std::vector<std::pair<at::Tensor, at::Tensor>> alias_copies_;  // aliases and their other places
};

// Indices of the model's layers that each stage of a plan holds, ascending. Throws
// Error(kInvalidArgument) for a layer that the model lacks.
std::vector<std::vector<int>> stage_layers(const Plan& plan, const Model& model);

}  // namespace millrace
