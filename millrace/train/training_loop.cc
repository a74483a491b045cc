#include "millrace/train/training_loop.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <numeric>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/checkpoint/resume.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/train/replan.h"

namespace millrace {
namespace {

// replan = "online" runs the planner after this many steps, on the times of the last few. The
// interval doubles whenever the plan stays, because all ranks wait for the planner.
constexpr int64_t kReplanInterval = 200;
constexpr int64_t kReplanMeasuredSteps = 20;

std::string checkpoints_of(const std::string& run_dir) { return run_dir + "/checkpoints"; }

}  // namespace

EvalEvent eval_event(const LossSums& sums, const Model& model, int64_t epoch, int64_t step) {
  EvalEvent event;
  event.epoch = epoch;
  event.step = step;
  event.samples = sums.samples;
  event.correct = sums.correct;
  event.loss = sums.loss / static_cast<double>(sums.samples);
  event.predictions = sums.samples * model.predictions();
  event.accuracy = static_cast<double>(sums.correct) / static_cast<double>(event.predictions);
  return event;
}

TrainingLoop::TrainingLoop(ResolvedRun run, World* world, const Callback& callback)
    : run_(std::move(run)),
      world_(world),
      callback_(callback),
      order_(run_.data().train->size(), run_.config.train.batch, run_.config.train.seed),
      session_(std::make_unique<Session>(session_setup(run_, world))),
      time_scale_(run_.emulation ? run_.emulation->time_scale : 1),
      speed_(time_scale_),
      total_steps_(total_steps(run_.config.train, order_.steps_per_epoch())) {}

void TrainingLoop::resume(const std::string& where) {
  const std::string path = resolve_checkpoint(where);
  const LoadedCheckpoint checkpoint = read_checkpoint(path);
  check_resume(checkpoint.manifest, run_.model(), run_.config.train, order_.num_samples(), path);
  load_into(checkpoint, *session_);
  std::optional<ReplicaState> replicas = read_replica_state(path);
  // If one host's copy lacks the replicas' state, no process uses it.
  const bool saved = session_->all_reduce_or(replicas.has_value());
  if (session_->all_reduce_or(!replicas)) {
    replicas.reset();
  }
  if (saved && !(replicas && session_->load_replicas(*replicas))) {
    callback_.on_note(
        "the checkpoint's per-replica state is of another rule or layout, or missing on a host: "
        "all "
        "replicas start from the consensus weights");
  }
  step_ = plan_step_ = saved_at_ = checkpoint.manifest.step;
  saved_in_ = std::filesystem::path(path).parent_path().string();
  callback_.on_note(fmt::format("resumed from {} at step {}", path, step_));
  if (step_ >= total_steps_) {
    callback_.on_note("nothing is left to train: the checkpoint is at this run's last step");
  }
}

TrainResult TrainingLoop::fit(const std::string& run_dir) {
  const int64_t first_step = step_;
  const int64_t first_samples = samples_;
  stopped_ = false;
  replan_interval_ = kReplanInterval;
  if (run_.config.parallel.replan != "never") {
    next_replan_ = step_ + in_whole_rounds(Recorder::kFirstSteps);
  }
  TrainResult result;
  int64_t evaluated_at = -1;
  const auto evaluate_test_set = [&] {
    if (stopped_ || evaluated_at == step_ || run_.data().test == nullptr) {
      return;
    }
    evaluated_at = step_;
    if (const std::optional<EvalEvent> event = evaluate(*run_.data().test)) {
      result.done.accuracy = event->accuracy;
    }
  };
  const double start_s = monotonic_s();
  while (step_ < total_steps_ && !stopped_) {
    train_segment();
    if (due(run_.config.train.eval_every_epochs)) {
      evaluate_test_set();
    }
    if (due(run_.config.train.checkpoint_every_epochs)) {
      save(run_dir);
    }
  }
  evaluate_test_set();
  std::error_code ignored;
  const bool saved = session_->world().leads() && saved_at_ == step_ &&
                     std::filesystem::equivalent(saved_in_, checkpoints_of(run_dir), ignored);
  if (!session_->all_reduce_or(saved)) {
    save(run_dir);
  }
  result.measured = session_->trace();
  result.done.run_dir = run_dir;
  result.done.steps = step_ - first_step;
  result.done.samples = samples_ - first_samples;
  result.done.train_s = (monotonic_s() - start_s) / time_scale_;
  result.done.interrupted = std::exchange(stopped_, false);
  return result;
}

double TrainingLoop::step(const Dataset& batch) {
  double loss = 0;
  Callback callback = step_callback();
  callback.stop_requested = nullptr;  // the caller's loop decides when to stop
  callback.on_step.append([&loss](const StepEvent& event) { loss = event.loss; });
  session_->step(batch, step_, order_.steps_per_epoch(), callback);
  ++step_;
  if (world_ != nullptr) {
    const std::string text = world_->exchange(fmt::format("{:a}", loss), kPatienceS).front();
    loss = std::strtod(text.c_str(), nullptr);
  }
  return loss;
}

std::optional<EvalEvent> TrainingLoop::evaluate(const Dataset& dataset) {
  callback_.on_heartbeat(RunPhase::kEvaluating, step_);
  stopped_ = false;
  const LossSums sums =
      session_->evaluate(dataset, run_.config.train.batch, [this] { return agree_to_stop(); });
  if (sums.samples != dataset.size()) {
    return std::nullopt;
  }
  const EvalEvent event = eval_event(sums, run_.model(), epoch(), step_);
  callback_.on_eval(event);
  return event;
}

void TrainingLoop::save(const std::string& run_dir) {
  callback_.on_heartbeat(RunPhase::kSaving, step_);
  const TrainConfig& config = run_.config.train;
  CheckpointManifest manifest;
  manifest.model = run_.model().name;
  manifest.step = step_;
  manifest.epoch = epoch();
  manifest.step_in_epoch = step_in_epoch();
  manifest.batch = config.batch;
  manifest.samples = order_.num_samples();
  manifest.seed = config.seed;
  manifest.optimizer = config.optimizer;
  const std::vector<NamedTensor> state = session_->state();
  const ReplicaState replicas = session_->replica_state();
  if (session_->world().leads()) {
    saved_at_ = step_;
    saved_in_ = checkpoints_of(run_dir);
    const std::string path =
        save_checkpoint(saved_in_, manifest, state, config.keep_checkpoints, &replicas);
    callback_.on_checkpoint({path, step_});
  }
}

bool TrainingLoop::due(int64_t epochs) const {
  return epochs > 0 && step_in_epoch() == 0 && epoch() % epochs == 0;
}

bool TrainingLoop::agree_to_stop() {
  stopped_ = stopped_ || session_->all_reduce_or(callback_.should_stop());
  return stopped_;
}

Callback TrainingLoop::step_callback() {
  Callback callback = callback_;
  callback.on_step = [this](const StepEvent& event) { report_step(event); };
  return callback;
}

void TrainingLoop::report_step(StepEvent event) {
  samples_ += event.samples;
  speed_.add(event.samples);
  event.total_steps = total_steps_;
  event.samples_per_s = speed_.samples_per_s();
  const double samples_left = static_cast<double>(std::max<int64_t>(0, total_steps_ - event.step)) *
                              static_cast<double>(run_.config.train.batch);
  // In real seconds, also under emulation.
  event.time_left_s =
      event.samples_per_s > 0 ? samples_left / event.samples_per_s * time_scale_ : 0;
  callback_.on_step(event);
  if (!std::isfinite(event.loss) && !std::exchange(reported_divergence_, true)) {
    callback_.on_note(
        fmt::format("the loss is {} at step {}: training has diverged; try a smaller lr",
                    event.loss, event.step));
  }
  if (!reported_first_steps_ && !session_->world().spans_processes()) {
    report_first_steps(session_->recent_steps());
  }
}

// Trains to the end of the epoch or the run, or to the next replanning, and drains.
void TrainingLoop::train_segment() {
  int64_t steps = std::min(order_.steps_per_epoch() - step_in_epoch(), total_steps_ - step_);
  if (next_replan_) {
    steps = std::min(steps, *next_replan_ - step_);
  }
  speed_.restart();
  step_ +=
      session_->train(*run_.data().train, order_, epoch(), step_in_epoch(), steps, step_callback());
  if (!reported_first_steps_ && step_ - plan_step_ >= Recorder::kFirstSteps) {
    report_first_steps(session_->all_recent_steps());
  }
  if (!agree_to_stop() && step_ < total_steps_ && next_replan_ && step_ >= *next_replan_) {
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
  const std::optional<Trace> measured = session_->all_recent_steps();
  const bool changed = measured && change_plan(*measured);
  if (run_.config.parallel.replan == "once") {
    next_replan_.reset();
  } else if (changed) {
    replan_interval_ = kReplanInterval;
    next_replan_ = step_ + in_whole_rounds(Recorder::kFirstSteps);
  } else {
    next_replan_ = step_ + in_whole_rounds(replan_interval_);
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
      "after step {} the plan becomes {}, and was {}: predicted {} per step instead of {}", step_,
      describe(found->run.plan), describe(run_.plan), format_seconds(found->run.predicted.step_s),
      format_seconds(found->before_s)));
  const std::vector<NamedTensor> state = session_->state_everywhere();
  session_.reset();  // only one session may listen to the other processes
  run_ = std::move(found->run);
  callback_.on_replan(run_.plan);
  session_ = std::make_unique<Session>(session_setup(run_, world_));
  for (const NamedTensor& tensor : state) {
    session_->load(tensor.name, tensor.tensor);
  }
  plan_step_ = step_;
  reported_first_steps_ = false;
  return true;
}

}  // namespace millrace
