#include "millrace/tools/bench/curve_trainer.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <functional>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/file.h"
#include "millrace/base/host_memory.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/loop/replanner.h"
#include "millrace/runtime/train/loop/run_evaluator.h"
#include "millrace/runtime/train/prepare/model_memory.h"
#include "millrace/runtime/train/state/identity.h"
#include "millrace/runtime/train/state/weight_files.h"

namespace millrace::bench {
namespace {

// Returns the step that was reached, which is before `end` only after a stop request.
int64_t train_between(Session& session, const BatchSource& source, int64_t step, int64_t end,
                      const Callback& callback) {
  for (bool stopped = false; !stopped && step < end;) {
    const int64_t wanted = std::min(end - step, source.max_steps(step));
    const int64_t done = session.train(source, step, wanted, callback);
    stopped = done < wanted;
    step += done;
  }
  return step;
}

}  // namespace

CurveTrainer::CurveTrainer(CurveOptions options, Membership& membership)
    : options_(std::move(options)), membership_(membership) {
  options_.prepare.world = membership.joined();
}

LearningCurve CurveTrainer::curve(RunConfig config, std::optional<int64_t> give_up_step) {
  if (config.train.on_nonfinite == "stop") {
    // An error would abort the world that later runs need. The next evaluation finds divergence.
    config.train.on_nonfinite = "continue";
  }
  membership_.at(JobPhase::kPreparing);
  World* world = membership_.world();
  const auto workload = std::make_shared<Workload>(
      load_sized_workload(config, agree_on_model_memory(config, host_memory_bytes(), world)));
  if (workload->data.test == nullptr || workload->data.test->size() == 0) {
    throw Error(ErrorCode::kInvalidArgument, "--until needs data with a test set").at_key("data");
  }
  if (world != nullptr && workload->model.converted != nullptr) {
    broadcast_initial_weights(*world, workload->model);
    check_same_mapped_weights(*world, workload->model);
  }
  const RunIdentity identity = run_identity(config, *workload);
  if (world != nullptr) {
    check_same_identity(*world, identity);
  }
  const std::string file = file_of(identity, give_up_step);
  const bool is_kept = membership_.leads() && std::filesystem::exists(file);
  const std::string kept = broadcast(world, is_kept ? read_file(file) : std::string(), kPatienceS);
  if (!kept.empty()) {
    const Document document = parse_json(kept, file);
    return curve_from(Reader(document), options_.target);
  }
  LearningCurve result = train(prepare_run(config, workload), give_up_step);
  if (membership_.leads()) {
    write_file_atomically(file, to_json(to_value(result, options_.target)) + "\n");
  }
  return result;
}

std::string CurveTrainer::file_of(const RunIdentity& identity,
                                  std::optional<int64_t> give_up_step) const {
  std::string text =
      fmt::format("{} {} {} {} {} {}", to_json(to_value(identity), -1), options_.target.metric(),
                  options_.target.value, options_.eval_samples.value_or(0),
                  options_.max_s.value_or(0), give_up_step.value_or(-1));
  if (const World* world = membership_.world()) {
    text += fmt::format(" {} {}", world->num_processes(), world->engine());
  }
  return fmt::format("{}/{}.json", options_.folder, digest_of(text));
}

ResolvedRun CurveTrainer::prepare_run(const RunConfig& config,
                                      const std::shared_ptr<Workload>& workload) {
  PrepareOptions& next = options_.prepare;
  ResolvedRun run = prepare(config, next, workload);
  if (!next.plan) {
    for (const std::string& note : workload->data.notes) {
      next.callback.on_note(note);
    }
    for (const std::string& note : run.important_notes) {
      next.callback.on_note(note);
    }
    next.plan = run.plan;
    next.profile = run.profile;
    next.fresh = false;
    if (!config.emulate) {  // which would be applied to the cluster twice
      next.cluster = run.cluster;
    }
    reductions_ = run.reductions;
  }
  membership_.planned(run.plan, reductions_);
  return run;
}

LearningCurve CurveTrainer::train(const ResolvedRun& run,
                                  std::optional<int64_t> give_up_step) const {
  const TrainConfig& config = run.config.train;
  World* world = membership_.world();
  Session session(session_setup(run, world));
  session.state().load(run.workload->initial);
  const std::unique_ptr<BatchSource> source = session.data_mode().source(*run.data().train);
  const int64_t last_step = total_steps(config, source->steps_per_epoch());
  int64_t interval = source->steps_per_epoch();
  if (options_.eval_samples) {
    interval = std::min((*options_.eval_samples - 1) / config.batch + 1, last_step);
    interval = session.has_flush() ? interval : in_whole_rounds(run.plan, interval);
  }
  const double time_scale = run.emulation ? run.emulation->time_scale : 1;

  LearningCurve result{
      .seed = static_cast<int64_t>(config.seed), .lr = config.lr, .plan = describe(run.plan)};
  CurvePoint point = evaluate(session, *run.data().test, {});
  while (std::isfinite(point.loss)) {
    result.points.push_back(point);
    if (options_.target.shortfall(point) <= 0 ||
        point.step >= std::min(last_step, give_up_step.value_or(last_step)) ||
        (options_.max_s && point.train_s >= *options_.max_s)) {
      return result;
    }
    barrier(world, kPatienceS);
    const double start_s = monotonic_s();
    point.step =
        train_between(session, *source, point.step, std::min(point.step + interval, last_step),
                      options_.prepare.callback);
    point.train_s += all_reduce_max(world, monotonic_s() - start_s, kPatienceS) / time_scale;
    point = evaluate(session, *run.data().test, point);
  }
  result.diverged = true;
  return result;
}

CurvePoint CurveTrainer::evaluate(Session& session, const Dataset& test, CurvePoint point) const {
  const Callback& callback = options_.prepare.callback;
  const std::function<bool()> stops = [&] {
    return any_process(membership_.world(), callback.should_stop(), kPatienceS);
  };
  callback.on_heartbeat(RunPhase::kEvaluating, point.step);
  const std::optional<DatasetSums> sums = session.data_mode().evaluate(test, stops);
  if (stops() || !sums) {
    throw Error(ErrorCode::kInterrupted, "interrupted");
  }
  const EvalEvent event = eval_event(*sums, 0, point.step);
  point.loss = event.loss;
  if (event.predictions > 0) {
    point.accuracy = event.accuracy;
  } else if (options_.target.is_accuracy) {
    throw Error(ErrorCode::kInvalidArgument, "this model has no accuracy; use --until loss=X");
  }
  callback.on_eval(event);
  return point;
}

}  // namespace millrace::bench
