#include "millrace/api/internal/trainer_impl.h"

#include <fmt/format.h>

#include <cstdlib>
#include <utility>

#include "millrace/api/internal/checkpoint_agreement.h"
#include "millrace/api/internal/run_records.h"
#include "millrace/api/launched_world.h"
#include "millrace/base/heap.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/gpu_defaults.h"
#include "millrace/comm/launch/restart.h"
#include "millrace/comm/launch/threads.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/config/process_workers.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

JobPhase job_phase(RunPhase phase) {
  if (phase == RunPhase::kTraining) {
    return JobPhase::kTraining;
  }
  return phase == RunPhase::kEvaluating ? JobPhase::kEvaluating : JobPhase::kSaving;
}

WorldPlace place_of(const TrainerOptions& options, const RunConfig& config) {
  if (options.launched_world != nullptr) {
    return options.launched_world->place();
  }
  return options.place ? *options.place : find_run_world(options.backend, config);
}

// Whether process 0 has started the others on its own host, with its own paths.
bool shares_files(const WorldPlace& place) { return place.started_by == "python"; }

}  // namespace

Trainer::Impl::Impl(RunConfig config, std::shared_ptr<Workload> workload, TrainerOptions options)
    : workload_(std::move(workload)),
      options_(std::move(options)),
      place_(place_of(options_, config)),
      config_(internal::with_workers_of(place_, std::move(config))),
      shared_membership_(options_.launched_world != nullptr ? options_.launched_world->membership()
                                                            : std::make_shared<Membership>(place_)),
      events_({.on_first_steps =
                   [this](const Trace& measured, int64_t first, int64_t last) {
                     internal::compare_first_steps(run(), measured, first, last, callback_);
                   },
               .on_replan = [this](const Plan& /*plan*/) { adopt_new_plan(); },
               .on_heartbeat =
                   [this](RunPhase phase, int64_t step) {
                     membership_.at_step(step);
                     membership_.at(job_phase(phase));
                   }}) {
  if (options_.keep_freed_memory) {
    keep_freed_memory();
  }
  control_.recovers = options_.recover_from_errors;
  control_.serve = [this](const ForwardedCall& call) { serve(call); };
}

Trainer::Impl::~Impl() {
  if (std::uncaught_exceptions() > 0) {
    release();  // without a goodbye, so that the other processes fail too
    return;
  }
  try {
    close();
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): only close() can report it
  }
}

std::unique_lock<std::recursive_mutex> Trainer::Impl::lock() {
  std::unique_lock held(mutex_, std::try_to_lock);
  if (!held) {
    throw Error(ErrorCode::kInvalidArgument,
                "another thread is using the trainer; call it from a callback, or after that call "
                "has returned");
  }
  return held;
}

std::unique_lock<std::recursive_mutex> Trainer::Impl::lock_outside_callbacks(const char* method) {
  auto held = lock();
  if (depth_ > 0) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("{}() cannot be called from a callback; stop the run, and call it afterwards",
                    method));
  }
  return held;
}

void Trainer::Impl::check_allowed(const std::string& method) const {
  if (loop_ && loop_->active().is_computing()) {
    throw Error(
        ErrorCode::kUnsupported,
        fmt::format(
            "{}() cannot be called while later steps are under way; use a callback's on_eval or "
            "on_checkpoint, or its on_step with a flushing schedule and a synchronous rule",
            method));
  }
  if (depth_ > 0 && !control_.allows_calls) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{}() cannot be called here; use a callback's on_start, on_step, "
                            "on_eval, on_checkpoint or on_done",
                            method));
  }
}

void Trainer::Impl::check_not_preparing() const {
  if (depth_ > 1) {
    throw RecoverableError(
        Error(ErrorCode::kInvalidArgument,
              "a callback cannot call the trainer while the run is being prepared"));
  }
}

void Trainer::Impl::run_guarded(const std::function<void()>& work) {
  const auto held = lock();
  if (closed_) {
    throw Error(ErrorCode::kInvalidArgument, "the trainer is closed, or an earlier call failed");
  }
  if (loss_) {
    throw Error(*loss_);
  }
  events_.rethrow_fatal();
  if (depth_ == 0 && loop_) {
    loop_->caller_state().seal_checkpoints();
  }
  std::exception_ptr failure;
  try {
    const ScopedValue deeper(depth_, depth_ + 1);
    const ScopedValue busy(control_.allows_calls, false);
    work();
  } catch (const RecoverableError& error) {
    if (depth_ == 0 && !options_.recover_from_errors) {
      fail(error);
    }
    failure = error.cause();
  } catch (const std::exception& error) {
    handle_failure(as_error(error));
    throw;
  }
  if (const std::exception_ptr deferred = depth_ == 0 ? events_.take_exception() : nullptr) {
    failure = deferred;
  }
  if (failure) {
    std::rethrow_exception(failure);
  }
}

// In a catch block, for a failure that ends the run.
void Trainer::Impl::handle_failure(const Error& error) {
  if (depth_ > 0) {  // the outer call still uses the loop
    if (loop_) {
      loop_->active().world().abort(error);
    }
    events_.set_fatal(std::current_exception());
    return;
  }
  if (caller_recovers_ && loop_ && loop_->recovery().can_recover_from(error)) {
    events_.set_fatal(nullptr);
    loss_ = membership_.world()->first_cause().value_or(error);
    membership_.world()->abort(*loss_);  // `error` may be an interruption, which would replace it
    return;
  }
  const bool by_stop =
      error.code() == ErrorCode::kInterrupted || error.code() == ErrorCode::kPeerLost;
  if (!loop_ && by_stop && callback_.should_stop()) {
    membership_.interrupt(error);
    release();
    throw Error(ErrorCode::kInterrupted, "interrupted before training");
  }
  fail(error);
}

const ResolvedRun& Trainer::Impl::run() {
  if (loop_) {
    return loop_->run();
  }
  if (!prepared_) {
    check_not_preparing();
    prepare_run();
  }
  return *prepared_;
}

TrainingLoop& Trainer::Impl::loop() {
  if (!loop_) {
    check_not_preparing();
    if (run().config.emulates_model()) {
      check_threads();
    }
    membership_.planned(prepared_->plan, prepared_->reductions);
    loop_.emplace(*prepared_, membership_.world(), callback_, recovery_hooks(), &control_);
    release_unused_data(*prepared_, *prepared_workload_, loop_->active().world());
    if (resume_) {
      for (const std::string& note : loop_->resume(*std::exchange(resume_, std::nullopt))) {
        callback_.on_note(start_notes_.emplace_back(note));
      }
    } else if (membership_.world() != nullptr && run().model().converted == nullptr) {
      check_equal_weights(loop_->session(), run().plan);
    }
    first_step_ = loop_->active().step();
    if (options_.recover_from_errors) {
      events_.defer_exceptions();
    }
  }
  return *loop_;
}

// A run on streams logs its single steps too, if it was given a folder.
StepRunner& Trainer::Impl::single_steps() {
  if (run().workload->streamed && !options_.run_dir.empty()) {
    start();
  }
  return loop().runner();
}

int64_t Trainer::Impl::keep_recovery_point(bool renews) {
  if (config_.parallel.max_restarts > 0 || !options_.run_dir.empty()) {
    start();
  }
  const int64_t oldest = loop().recovery().keep_point(run_dir_, renews);
  caller_recovers_ = true;
  return oldest;
}

void Trainer::Impl::recover() {
  const auto held = lock_outside_callbacks("recover");
  if (!caller_recovers_) {
    throw Error(ErrorCode::kInvalidArgument, "recover() needs an earlier keep_recovery_point()");
  }
  // This process may have finished the call in which the others failed.
  const Error loss = std::exchange(loss_, std::nullopt)
                         .value_or(Error(ErrorCode::kPeerLost, "another process was lost"));
  const ScopedValue last_chance(caller_recovers_, false);
  guarded([&] {
    if (!loop().recovery().can_recover_from(loss)) {
      throw RecoverableError(Error(ErrorCode::kInvalidArgument,
                                   "recover() needs several processes, and replication or "
                                   "max_restarts with min_workers"));
    }
    loop_->recovery().recover(loss, [this](const RecoveryEvent& event) {
      loop_->relay().run_callbacks([&] { callback_.on_recovery(event); });
      if (started_) {
        callback_.on_replan(run().plan);
      }
    });
  });
}

DoneEvent Trainer::Impl::fit(const EpochStreams* streams) {
  caller_recovers_ = false;
  control_.stops_early = false;
  start([&] { return loop().active().progress().is_finished(streams); });
  if (World* world = membership_.world()) {
    world->counters().restart();
  }
  const TrainResult result = loop().fit(run_dir_, streams);
  finish(result);
  return result.done;
}

void Trainer::Impl::finish(const TrainResult& result) {
  try {
    if (World* world = membership_.world(); world != nullptr && result.done.steps > 0) {
      internal::write_counters(*world, run_dir_, callback_);
    }
    loop().relay().run_callbacks([&] { internal::finish_run(run(), result, callback_); });
  } catch (const Error& error) {
    // The work is done, and such a run does not end for a lost process.
    if (!config_.parallel.replicates() ||
        (error.code() != ErrorCode::kPeerLost && error.code() != ErrorCode::kTimeout)) {
      throw;
    }
  }
}

// Adapts the configuration of a new model to the processes and workers that the run has now.
RunConfig Trainer::Impl::for_same_workers(RunConfig config) {
  config = with_process_workers(std::move(config), place_.num_processes);
  if (regrouped_) {
    config_ = with_fewer_workers(config_, run().config.parallel.workers);
    config = with_fewer_workers(config, config_.parallel.workers);
  }
  if (!streamed() ||
      (membership_.world() != nullptr && config.parallel.workers != config_.parallel.workers)) {
    throw RecoverableError(Error(ErrorCode::kInvalidArgument,
                                 "replace_model() needs a trainer that was given an example batch, "
                                 "and the same number of workers"));
  }
  config.train.init_weights.clear();
  config.train.batch_norm = run().config.train.batch_norm;  // may be a checkpoint's
  if (!config.parallel.boundary_ratio &&
      config.parallel.boundary_codec == config_.parallel.boundary_codec) {
    config.parallel.boundary_ratio = run().config.parallel.boundary_ratio;  // may be a checkpoint's
  }
  return config;
}

void Trainer::Impl::replace_model(RunConfig config, std::shared_ptr<Workload> workload,
                                  const StateDict& optimizer_state) {
  if (control_.external) {  // the other processes are closing
    loop().active().end_session();
    membership_.continue_alone();
    loop_->active().set_processes(nullptr);
  } else {
    config = for_same_workers(std::move(config));
  }
  caller_recovers_ = false;
  loop().replace_run([&] {
    config_ = std::move(config);
    agree_on_batch();
    prepared_workload_ = workload_ = std::move(workload);
    prepared_ = set_up(optimizer_state, /*continues=*/true).run;
    membership_.planned(prepared_->plan, prepared_->reductions);
    return *prepared_;
  });
  internal::announce_plan(run(), place_.num_processes, callback_);
  if (started_) {
    callback_.on_replan(run().plan);
  }
}

void Trainer::Impl::close() {
  const auto held = lock_outside_callbacks("close");
  if (loss_) {
    fail(*loss_);
  }
  if (!closed_) {
    guarded([this] {
      loop_.reset();
      leave();
    });
    release();
  }
}

void Trainer::Impl::fail(const Error& error) {
  if (!closed_) {
    release();
    launcher_has_error_ = membership_.fail(error);
  }
}

void Trainer::Impl::leave() {
  try {
    membership_.leave();
  } catch (const Error& error) {
    // The work is done, and such a run does not end for a lost process.
    if (!config_.parallel.replicates() || error.code() != ErrorCode::kTimeout) {
      throw;
    }
    membership_.at(JobPhase::kDone);
  }
}

void Trainer::Impl::check_threads() const {
  check_thread_limit((config_.parallel.workers + place_.num_processes - 1) / place_.num_processes);
}

void Trainer::Impl::join() {
  if (!std::exchange(joined_, true)) {
    RunConfig compared = config_;
    if (streamed()) {
      compared.train.batch = 1;  // see agree_on_batch()
    }
    membership_.join(config_.parallel, config_.parallel.timeout(), to_toml(to_value(compared)));
    membership_.at(JobPhase::kPreparing);
    agree_on_resume();
    if (membership_.leads()) {
      directory_.emplace(options_, config_.name, place_.attempt);
    }
  }
}

void Trainer::Impl::agree_on_resume() {
  if (membership_.world() == nullptr || shares_files(place_)) {
    return;
  }
  const internal::AgreedCheckpoint agreed = internal::agree_on_checkpoint(
      *membership_.world(), options_.run_dir, options_.resume, place_.attempt.restarts > 0);
  resume_path_ = agreed.own_path;
  if (!agreed.note.empty()) {
    callback_.on_note(agreed.note);
  }
}

// For streams it is only the size to plan for, and the processes' first batches may differ.
void Trainer::Impl::agree_on_batch() {
  if (streamed()) {
    config_.train.batch = broadcast(membership_.world(), config_.train.batch, kPatienceS);
  }
}

// `continues`: the run is under way, so neither its folder nor a checkpoint is read.
internal::PreparedRun Trainer::Impl::set_up(const StateDict& optimizer_state, bool continues) {
  return (control_.external ? internal::set_up_unplanned_run : internal::set_up_run)(
      {.config = config_,
       .workload = workload_,
       .optimizer_state = optimizer_state,
       .options = {.cache_dir = default_cache_dir(),
                   .fresh = options_.fresh,
                   .profile_s = options_.profile_s,
                   .callback = callback_,
                   .world = membership_.joined(),
                   .profile_file = options_.profile},
       .directory = directory_ && !continues ? &*directory_ : nullptr,
       .resume = continues ? "" : resume_path_,
       .shares_files = shares_files(place_)});
}

void Trainer::Impl::prepare_run() {
  if (!config_.emulates_model()) {  // planning for one starts no thread
    check_threads();
  }
  if (config_.parallel.max_restarts > 0 && place_.attempt.launch_id.empty() &&
      place_.num_processes == 1 && place_.started_by != "torchrun") {
    callback_.on_note(
        "max_restarts has no effect without a launcher; use launch_processes() or `processes`");
  }
  join();
  agree_on_batch();
  if (const std::string note = membership_.network_note(); !note.empty()) {
    callback_.on_detail(note);
  }
  internal::PreparedRun prepared = set_up(options_.optimizer_state, /*continues=*/false);
  prepared_workload_ = std::move(prepared.workload);
  resume_ = std::move(prepared.resume);
  start_notes_ = std::move(prepared.notes);
  internal::announce_plan(prepared_.emplace(std::move(prepared.run)), place_.num_processes,
                          callback_);
}

RecoveryHooks Trainer::Impl::recovery_hooks() {
  return {.regroup =
              [this](const Error& failure, const ResolvedRun& before) {
                const int num_processes = membership_.world()->num_processes();
                regrouped_ = false;
                events_.set_fatal(nullptr);  // a callback's call may have met the loss
                const Regrouping regrouping = membership_.regroup(failure);
                regrouped_ = true;
                std::vector<int> ranks;
                for (const int process : regrouping.survivors) {
                  const std::vector<int> own =
                      ranks_of_process(before.config.parallel.workers, num_processes, process);
                  ranks.insert(ranks.end(), own.begin(), own.end());
                }
                ResolvedRun after = internal::replan_for_survivors(before, prepared_workload_,
                                                                   ranks, membership_.joined());
                membership_.planned(after.plan, after.reductions);
                return Survivors{membership_.world(), std::move(after), regrouping.cause,
                                 regrouping.lost};
              },
          .world = [this] { return regrouped_ ? membership_.world() : nullptr; },
          .restarts = restarts_without_launcher(place_, config_.parallel)};
}

void Trainer::Impl::release() {
  closed_ = true;
  loop_.reset();
  directory_.reset();
  // Ranks set libtorch's default for new threads to 1.
  at::set_num_threads(caller_threads_);
}

}  // namespace millrace
