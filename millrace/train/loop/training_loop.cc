#include "millrace/train/loop/training_loop.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/counted.h"
#include "millrace/base/heap.h"
#include "millrace/base/text.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/model/graph/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/loop/pausing_stream.h"
#include "millrace/train/replan.h"

namespace millrace {
namespace {

// replan = "online" runs the planner after this many steps, on the times of the last few. The
// interval doubles whenever the plan stays, because all ranks wait for the planner.
constexpr int64_t kReplanInterval = 200;
constexpr int64_t kReplanMeasuredSteps = 20;

// The segment of a stream of unknown length ends with the stream.
constexpr int64_t kStreamSegmentSteps = int64_t{1} << 40;

void check_streamed_batch(const Batch& batch, const Model& model) {
  if (model.converted != nullptr) {
    model.converted->signature.check(batch);
  } else if (!batch.input.defined() || batch.input.dim() == 0 || batch.samples() == 0) {
    throw Error(ErrorCode::kInvalidArgument, "the stream has a batch without samples");
  } else if (std::ranges::any_of(tensors_of(batch), [&](const at::Tensor& tensor) {
               return tensor.dim() == 0 || tensor.size(0) != batch.samples();
             })) {
    throw Error(ErrorCode::kInvalidArgument,
                "the tensors of a batch differ in their number of samples");
  }
}

// Leaves no batch on its way to another process, and throws what the stream has thrown.
void read_epoch(SharedEpoch& shared, World& world, const std::function<void()>& read) {
  try {
    read();
  } catch (const RecoverableError&) {
    shared.finish();
    throw;
  }
  shared.finish();
  in_process_0(world, [&shared] { shared.rethrow_failure(); });
}

}  // namespace

EvalEvent eval_event(const LossSums& sums, int64_t epoch, int64_t step) {
  EvalEvent event;
  event.epoch = epoch;
  event.step = step;
  event.samples = sums.samples;
  event.correct = sums.correct;
  event.loss = sums.loss / sums.weight;
  event.predictions = sums.predictions;
  event.accuracy = static_cast<double>(sums.correct) /
                   static_cast<double>(std::max<int64_t>(1, sums.predictions));
  return event;
}

EvalEvent eval_event(const LossSums& sums, const LossSums& validation, int64_t epoch,
                     int64_t step) {
  EvalEvent event = eval_event(sums, epoch, step);
  if (validation.samples > 0) {
    const EvalEvent other = eval_event(validation, epoch, step);
    event.validation = EvalEvent::Validation{other.loss, other.accuracy};
  }
  return event;
}

EvalEvent with_rmse(EvalEvent event, const Model& model, const Dataset& data) {
  const std::optional<TargetScale> scale = data.target_scale();
  if (scale && std::string_view(model.loss->kind()) == "half_squared_error") {
    event.rmse = scale->deviation * std::sqrt(2 * event.loss);
  }
  return event;
}

TrainingLoop::TrainingLoop(ResolvedRun run, World* world, const Callback& callback,
                           RecoveryHooks hooks, RunControl* control)
    : run_(std::move(run)),
      world_(world),
      callback_(callback),
      hooks_(std::move(hooks)),
      control_(control == nullptr ? default_control_ : *control),
      time_scale_(run_.emulation ? run_.emulation->time_scale : 1),
      speed_(time_scale_) {
  start_run();
}

void TrainingLoop::replace_run(const std::function<ResolvedRun()>& prepare) {
  const LossScale loss_scale = session_->loss_scale();
  const RunPosition position = position_;
  RunIdentity before = run_.identity;
  session_.reset();
  variants_.clear();
  run_ = prepare();
  if (control_.has_external_model()) {
    world_ = nullptr;
    next_replan_.reset();
  }
  std::erase_if(before.values, [](const auto& entry) {
    return !entry.first.starts_with("stream.") && !entry.first.starts_with("run.");
  });
  run_.identity.values.merge(before.values);
  start_run();
  session_->set_loss_scale(loss_scale);
  position_ = position;
  plan_step_ = position_.step;
  saved_at_.reset();
  control_.overrides = {};
}

void TrainingLoop::start_run() {
  start_session(session_setup(run_, world_));
  run_.division.reset();  // a graph run has only this session, which keeps what it needs
  session_->load(run_.workload->initial);
  release_mapped_memory();  // frozen weights of other ranks' layers, which the profiler has read
  position_.steps_per_epoch = streamed() ? 0 : source_->steps_per_epoch();
  total_steps_ = streamed() ? run_.config.train.max_steps.value_or(0)
                            : total_steps(run_.config.train, position_.steps_per_epoch);
}

bool TrainingLoop::is_finished(const EpochStreams* streams) const {
  return reached_last_step() || (streams != nullptr && position_.epoch >= last_epoch_of(*streams));
}

int64_t TrainingLoop::last_epoch_of(const EpochStreams& streams) const {
  if (streams.in_total) {
    return streams.epochs;
  }
  if (!unfinished_epochs_) {
    return fitted_epochs_ + streams.epochs;
  }
  const bool at_end =
      position_.step_in_epoch > 0 && position_.step_in_epoch == position_.steps_per_epoch;
  const int64_t trained = position_.epoch + (at_end ? 1 : 0);
  return unfinished_epochs_ == streams.epochs && trained < last_epoch_ ? last_epoch_
                                                                       : trained + streams.epochs;
}

void TrainingLoop::begin_streams(const EpochStreams& streams) {
  const int64_t last = last_epoch_of(streams);
  if (position_.epoch >= last) {
    callback_.on_note(fmt::format(
        "nothing to train: this call ends with epoch {}, and the run has already finished {}", last,
        position_.epoch));
  } else {
    in_process_0(session_->world(), [&] { check_stream(streams.train); });
    stream_ = &streams.train;
    if (unfinished_epochs_ && last == last_epoch_ && !streams.in_total) {
      callback_.on_note(
          fmt::format("the stopped run continues to {} in total", counted(last, "epoch")));
    }
  }
  last_epoch_ = last;
  unfinished_epochs_ = streams.epochs;
}

TrainResult TrainingLoop::fit(const std::string& run_dir, const EpochStreams* streams) {
  MILLRACE_CHECK(streamed() == (streams != nullptr));
  fit_begin_step_ = position_.step;
  const int64_t first_samples = samples_;
  stopped_ = interrupted_ = false;
  user_state_ = {};
  evaluated_at_ = -1;
  replan_interval_ = kReplanInterval;
  if (run_.config.parallel.replan != "never") {
    next_replan_ = position_.step + in_whole_rounds(Recorder::kFirstSteps);
  }
  const ScopedValue<BatchStream*> reading(stream_, nullptr);
  std::optional<EpochStreams> in_total;
  if (streams != nullptr) {
    begin_streams(*streams);
    streams = &in_total.emplace(EpochStreams{streams->train, streams->test, last_epoch_, true});
  }
  const double start_s = saved_s_ = monotonic_s();
  TrainResult result;
  for (bool finished = false; !finished;) {
    try {
      run_epochs(run_dir, streams, result);
      finished = true;
    } catch (const RecoverableError&) {
      save_after_failure(run_dir);
      throw;
    } catch (const Error& error) {
      if (!can_recover_from(error)) {
        throw;
      }
      recover(error);
    }
  }
  if (replication_.bytes_sent() > 0) {
    callback_.on_detail(fmt::format("replication sent {} between processes",
                                    format_bytes(static_cast<double>(replication_.bytes_sent()))));
  }
  for (const std::string& note : session_->sampling_notes()) {
    callback_.on_detail(note);
  }
  result.done.run_dir = run_dir;
  result.done.steps = position_.step - fit_begin_step_;
  result.done.samples = samples_ - first_samples;
  result.done.train_s = (monotonic_s() - start_s) / time_scale_;
  result.done.interrupted = interrupted_;
  return result;
}

void TrainingLoop::run_epochs(const std::string& run_dir, const EpochStreams* streams,
                              TrainResult& result) {
  replicate(true);
  finish_callbacks();
  stopped_ = session_->all_reduce_or(control_.stops_early);
  while (!stopped_ && !is_finished(streams)) {
    const int64_t epoch = position_.epoch;
    if (streams != nullptr) {
      train_stream_epoch(streams->train, run_dir);
    } else {
      train_source_segment();
      replicate(false);
    }
    // Saving comes first, so that an evaluation that fails loses no training.
    const bool saves = due(run_.config.train.checkpoint_every_epochs) || checkpoint_is_due() ||
                       is_finished(streams);
    if (saves) {
      save_unless_saved(run_dir);
    }
    if (due(run_.config.train.eval_every_epochs) || is_finished(streams)) {
      evaluate_test_set(streams, result);
    }
    if (position_.epoch > epoch) {
      run_callbacks([this] { control_.on_epoch(position_.epoch, position_.step); });
    }
    if (saves && !saved_at_) {  // a callback has loaded other weights
      save(run_dir);
    }
    if (!is_finished(streams)) {
      agree_to_stop();
    }
  }
  save_unless_saved(run_dir);
  if (streams == nullptr || position_.epoch <= last_epoch_) {
    evaluate_test_set(streams, result);
  }
  result.measured = session_->trace();
  if (is_finished(streams)) {
    fitted_epochs_ = std::min(last_epoch_, position_.epoch);
    unfinished_epochs_.reset();
  }
}

void TrainingLoop::evaluate_test_set(const EpochStreams* streams, TrainResult& result) {
  const bool has_test = streams != nullptr ? streams->test != nullptr : run_.data().test != nullptr;
  if (stopped_ || evaluated_at_ == position_.step || !has_test) {
    return;
  }
  evaluated_at_ = position_.step;
  result.evaluation = streams != nullptr ? evaluate(*streams->test) : evaluate(*run_.data().test);
  if (result.evaluation) {
    result.done.accuracy = result.evaluation->accuracy;
    result.done.rmse = result.evaluation->rmse;
  } else {
    stopped_ = interrupted_ = true;
  }
}

EvalEvent TrainingLoop::report_evaluation(const EvalEvent& event) {
  run_callbacks([&] { callback_.on_eval(event); });
  return event;
}

std::optional<EvalEvent> TrainingLoop::evaluate(const Dataset& dataset) {
  callback_.on_heartbeat(RunPhase::kEvaluating, position_.step);
  if (run_.plan.graph.method != GraphMethod::kNoGraph) {
    return evaluate_graph(dataset);
  }
  const LossSums sums =
      session_->evaluate(dataset, run_.config.train.batch, [this] { return is_interrupted(); });
  if (sums.samples != dataset.size()) {
    return std::nullopt;
  }
  return report_evaluation(
      with_rmse(eval_event(sums, position_.epoch, position_.step), run_.model(), dataset));
}

// `dataset` is the run's test or training set.
std::optional<EvalEvent> TrainingLoop::evaluate_graph(const Dataset& dataset) {
  if (is_interrupted()) {
    return std::nullopt;
  }
  const NodeSplits splits = node_splits(dataset);
  const std::span<const gnn::Node> nodes =
      &dataset == run_.data().test.get() ? splits.test : splits.train;
  const std::vector<LossSums> sums = session_->evaluate_nodes({nodes, splits.validation});
  return report_evaluation(eval_event(sums[0], sums[1], position_.epoch, position_.step));
}

LossSums TrainingLoop::evaluate_until_pause(BatchStream& stream, bool begins) {
  SharedEpoch shared(stream, world_, SharedEpoch::Use::kEvaluation, [this](const StepInput& input) {
    check_streamed_batch(input.batch, model_for(run_.model(), ModelPurpose::kEvaluate));
  });
  if (begins) {
    shared.begin(0, 0);
  }
  const ConvertedParts* converted = run_.model().converted.get();
  LossSums sums;
  read_epoch(shared, session_->world(), [&] {
    if (converted != nullptr && converted->evaluation == nullptr) {
      shared.next();  // fails its check, unless the stream pauses
    } else {
      sums = session_->evaluate(shared, [this] { return is_interrupted(); });
    }
  });
  return sums;
}

std::optional<EvalEvent> TrainingLoop::evaluate(BatchStream& stream) {
  callback_.on_heartbeat(RunPhase::kEvaluating, position_.step);
  LossSums sums = evaluate_until_pause(stream, true);
  while (!is_interrupted() && proceeds(stream)) {
    sums += evaluate_until_pause(stream, false);
  }
  if (is_interrupted()) {  // which may be why the stream ended
    return std::nullopt;
  }
  if (const auto* pausing = dynamic_cast<const PausingStream*>(&stream);
      pausing != nullptr && session_->world().leads()) {
    sums += pausing->own_sums();
  }
  if (!session_->all_reduce_or(sums.samples > 0)) {
    throw RecoverableError(Error(ErrorCode::kInvalidArgument, "the data to evaluate has no batch"));
  }
  return report_evaluation(eval_event(sums, position_.epoch, position_.step));
}

std::vector<Tensors> TrainingLoop::predict(BatchStream& stream) {
  // A request that has ended fit() may still stand. Only a new one interrupts.
  const bool was_stopped = is_interrupted();
  return session_->predict(stream, [&] { return !was_stopped && is_interrupted(); });
}

void TrainingLoop::advance(int64_t steps) {
  position_.step += steps;
  position_.step_in_epoch += steps;
  if (!streamed()) {
    position_.epoch = position_.step / position_.steps_per_epoch;
    position_.step_in_epoch = position_.step % position_.steps_per_epoch;
  }
}

// The length of a stream is only an estimate.
bool TrainingLoop::reached_last_step() const {
  const std::optional<int64_t> last = streamed() ? run_.config.train.max_steps : total_steps_;
  return last && position_.step >= *last;
}

LrSchedule TrainingLoop::lr_schedule() const {
  TrainConfig config = run_.config.train;
  if (position_.steps_per_epoch > 0) {
    config.epochs = streamed() ? last_epoch_ : config.epochs;
    return {config, position_.steps_per_epoch};
  }
  if (config.lr_schedule != "constant" && (!config.max_steps || config.lr_schedule == "step")) {
    throw RecoverableError(
        Error(ErrorCode::kInvalidArgument,
              fmt::format("lr_schedule {} needs the length of the run; use data that has a "
                          "length, or set max_steps",
                          in_quotes(config.lr_schedule)))
            .at_key("train.lr_schedule"));
  }
  config.epochs = 1;
  return {config, config.max_steps.value_or(std::numeric_limits<int32_t>::max())};
}

void TrainingLoop::start_session(SessionSetup setup) {
  setup.recovers = control_.recovers;
  source_.reset();  // it may hold the partitions of the previous session
  session_ = std::make_unique<Session>(setup);
  if (!variants_.empty()) {
    session_->use_model(model());
  }
  can_pause_ = session_->can_pause();
  if (!streamed()) {
    source_ = session_->source(*run_.data().train);
  }
}

// Only one session may listen to the other processes.
void TrainingLoop::restart_session(const SessionSetup& setup, std::vector<StatePiece> state) {
  const TransientMemory transient;
  const LossScale loss_scale = session_->loss_scale();
  session_.reset();
  release_cached_memory(compute_device(setup.train.device, 0));  // of all devices
  start_session(setup);
  session_->set_loss_scale(loss_scale);
  load_pieces(*session_, std::move(state));
}

bool TrainingLoop::due(int64_t epochs) const {
  return epochs > 0 && position_.step_in_epoch == 0 && position_.epoch % epochs == 0;
}

bool TrainingLoop::agree_to_stop() {
  if (!stopped_) {
    const char* own = callback_.should_stop() ? "interrupt" : control_.stops_early ? "stop" : "";
    for (const std::string& wish : session_->world().exchange(own, kPatienceS)) {
      stopped_ = stopped_ || !wish.empty();
      interrupted_ = interrupted_ || wish == "interrupt";
    }
  }
  return stopped_;
}

// Trains as far as one feed goes, or to the end of the run or the next evaluation, checkpoint,
// snapshot or replanning, and drains.
void TrainingLoop::train_source_segment() {
  const TrainConfig& config = run_.config.train;
  int64_t steps = std::min(source_->max_steps(position_.step), total_steps_ - position_.step);
  for (const int64_t interval : {config.eval_every_epochs, config.checkpoint_every_epochs}) {
    if (interval > 0) {
      // At most `steps`, so that the product cannot overflow.
      const int64_t epochs = std::min(interval - position_.epoch % interval, steps);
      steps = std::min(steps, epochs * position_.steps_per_epoch - position_.step_in_epoch);
    }
  }
  steps = begin_segment(steps);
  run_segment([&](const RunPosition& start, const Callback& callback) {
    return session_->train(*source_, start.step, steps, callback);
  });
}

// Trains until the stream pauses or ends, or the run does. Returns whether a batch is left.
bool TrainingLoop::train_until_pause(BatchStream& stream, const std::string& run_dir, bool begins) {
  SharedEpoch shared(stream, world_, SharedEpoch::Use::kTraining, [this](const StepInput& input) {
    check_streamed_batch(input.batch, model());
    check_settings(input.groups);
  });
  if (begins) {
    shared.begin(position_.epoch, position_.step_in_epoch);
  }
  const int64_t length = position_.steps_per_epoch = shared.length();
  const int64_t max_steps =
      run_.config.train.max_steps.value_or(std::numeric_limits<int64_t>::max());
  if (length > 0) {
    total_steps_ = std::min(max_steps, position_.step + (last_epoch_ - position_.epoch) * length -
                                           position_.step_in_epoch);
  }
  StreamFeed feed(shared, model());
  bool has_more = feed.load(1) > 0;
  read_epoch(shared, session_->world(), [&] {
    while (has_more && !agree_to_stop() && !reached_last_step()) {
      const int64_t left = length > position_.step_in_epoch ? length - position_.step_in_epoch
                                                            : in_whole_rounds(kStreamSegmentSteps);
      const int64_t steps = begin_segment(std::min(left, max_steps - position_.step));
      run_segment([&](const RunPosition& start, const Callback& callback) {
        return session_->train(feed, start, steps, lr_schedule(), callback);
      });
      if (control_.has_external_model()) {
        feed.advance(1);
      }
      has_more = feed.load(1) > 0;
      if (has_more && checkpoint_is_due()) {
        save_unless_saved(run_dir);
      }
    }
  });
  return has_more;
}

// Trains to the end of the epoch, or until the run ends or is stopped.
void TrainingLoop::train_stream_epoch(BatchStream& stream, const std::string& run_dir) {
  bool has_more = train_until_pause(stream, run_dir, true);
  while (!has_more && !agree_to_stop() && !reached_last_step() && proceeds(stream)) {
    if (position_.step > fit_begin_step_ && checkpoint_is_due()) {
      save_unless_saved(run_dir);
    }
    has_more = train_until_pause(stream, run_dir, false);
  }
  const int64_t length = position_.steps_per_epoch;
  // A stream may end early because the run does.
  if (agree_to_stop() || has_more || (reached_last_step() && position_.step_in_epoch != length)) {
    return;
  }
  if (position_.step_in_epoch == 0) {
    throw RecoverableError(
        Error(ErrorCode::kInvalidArgument,
              fmt::format("the training data has no batch in epoch {}", position_.epoch + 1)));
  }
  seal_checkpoints();
  ++position_.epoch;
  position_.step_in_epoch = 0;
}

// Returns the segment's number of steps.
int64_t TrainingLoop::begin_segment(int64_t max_steps) {
  speed_.restart();
  if (control_.update) {
    return 1;
  }
  const ParallelConfig& parallel = run_.config.parallel;
  for (const int64_t interval : {run_.config.train.checkpoint_every_steps,
                                 replicates() ? parallel.chain_replication_steps : 0,
                                 replicates() ? parallel.global_replication_steps : 0}) {
    if (interval > 0) {
      max_steps = std::min(max_steps, interval - position_.step % interval);
    }
  }
  return next_replan_ ? std::min(max_steps, *next_replan_ - position_.step) : max_steps;
}

void TrainingLoop::end_segment() {
  if (!reported_first_steps_ && position_.step - plan_step_ >= Recorder::kFirstSteps) {
    report_first_steps(session_->all_recent_steps());
  }
  if (!agree_to_stop() && !reached_last_step() && next_replan_ && position_.step >= *next_replan_) {
    consider_replanning();
  }
}

void TrainingLoop::report_first_steps(const std::optional<Trace>& measured) {
  reported_first_steps_ = measured.has_value();
  if (measured) {
    callback_.on_first_steps(*measured, plan_step_ + Recorder::kWarmSteps + 1,
                             plan_step_ + Recorder::kFirstSteps);
  }
}

// Rounds up to a number of steps at which the rounds of all replicated stages end.
int64_t TrainingLoop::in_whole_rounds(int64_t steps) const {
  int64_t round = 1;
  for (const PlanStage& stage : run_.plan.stages) {
    round = std::lcm(round, std::ssize(stage.ranks));
  }
  return (steps + round - 1) / round * round;
}

void TrainingLoop::consider_replanning() {
  if (session_->has_aliases() || control_.update) {
    callback_.on_note("the run keeps its plan, because the caller shares or updates its weights");
    next_replan_.reset();
    return;
  }
  const std::optional<Trace> measured = session_->all_recent_steps();
  const bool changed = measured && change_plan(*measured);
  if (run_.config.parallel.replan == "once") {
    next_replan_.reset();
  } else if (changed) {
    replan_interval_ = kReplanInterval;
    next_replan_ = position_.step + in_whole_rounds(Recorder::kFirstSteps);
  } else {
    next_replan_ = position_.step + in_whole_rounds(replan_interval_);
    session_->look_anew(replan_interval_ - kReplanMeasuredSteps, replan_interval_);
    replan_interval_ *= 2;
  }
}

// Weights, optimizer state and running statistics carry over; per-replica state does not.
bool TrainingLoop::change_plan(const Trace& measured) {
  std::optional<Replan> found;
  try {
    found = replan(run_, measured, world_);
  } catch (const Error& error) {
    callback_.on_note(
        fmt::format("the run keeps its plan, because replanning failed: {}", error.message()));
  }
  if (!found) {
    return false;
  }
  callback_.on_note(fmt::format(
      "after step {} the plan becomes {}, and was {}: predicted {} per step instead of {}",
      position_.step, describe(found->run.plan), describe(run_.plan),
      format_seconds(found->run.predicted.step_s), format_seconds(found->before_s)));
  std::vector<StatePiece> state = take_state(*session_);
  run_ = std::move(found->run);
  callback_.on_replan(run_.plan);
  restart_session(session_setup(run_, world_), std::move(state));
  plan_step_ = position_.step;
  reported_first_steps_ = false;
  return true;
}

}  // namespace millrace
