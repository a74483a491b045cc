#include "millrace/api/trainer.h"

#include <ATen/Parallel.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>
#include <exception>
#include <filesystem>
#include <set>
#include <utility>

#include "millrace/api/internal/arguments.h"
#include "millrace/api/internal/run_records.h"
#include "millrace/api/internal/run_setup.h"
#include "millrace/api/process_setup.h"
#include "millrace/base/file.h"
#include "millrace/config/load.h"
#include "millrace/launch/find_world.h"
#include "millrace/launch/threads.h"
#include "millrace/model/graph/converted.h"
#include "millrace/optim/optimizer.h"
#include "millrace/report/output.h"
#include "millrace/report/run_folder.h"
#include "millrace/report/run_metrics.h"
#include "millrace/report/tensorboard.h"
#include "millrace/schedule/registry.h"
#include "millrace/train/membership.h"
#include "millrace/train/training_loop.h"

namespace millrace {
namespace {

JobPhase job_phase(RunPhase phase) {
  if (phase == RunPhase::kTraining) {
    return JobPhase::kTraining;
  }
  return phase == RunPhase::kEvaluating ? JobPhase::kEvaluating : JobPhase::kSaving;
}

RunConfig config_of_registered(const RunConfig& config) {
  update_catalog();
  return checked_config(config, WorkloadSource::kConfig);
}

// The stored configuration then names no model or data, since no registry could make these.
RunConfig config_of_given(RunConfig config, const Model& model) {
  if (config.emulates_model()) {
    throw Error(ErrorCode::kInvalidArgument, "a model was given, but [emulate] builds its own")
        .at_key("emulate.profile");
  }
  config.model = {};
  config.data = {};
  config.train.dtype = model.dtype() == at::kDouble ? "float64" : "float32";
  return checked_config(config, WorkloadSource::kCaller);
}

Batch training_batch(const Batch& batch, const Model& model) {
  if (!batch.target.defined() && model.converted == nullptr) {
    throw Error(ErrorCode::kInvalidArgument, "step() needs a batch with targets");
  }
  return internal::checked_batch(batch, model);
}

EvalEvent unless_interrupted(const std::optional<EvalEvent>& event) {
  if (!event) {
    throw Error(ErrorCode::kInterrupted, "the evaluation was interrupted");
  }
  return *event;
}

}  // namespace

RunConfig load_config(const std::string& file, const std::vector<std::string>& overrides) {
  update_catalog();
  return read_run_config(file, overrides, WorkloadSource::kCaller);
}

DataSplits load_dataset(const RunConfig& config) { return make_data(config); }

// Joins the world, plans and allocates, each when it is first needed, so that callbacks added after
// construction see all of it.
class Trainer::Impl {
 public:
  // `workload`: null if `config` names it.
  Impl(RunConfig config, std::shared_ptr<Workload> workload, TrainerOptions options)
      : workload_(std::move(workload)),
        options_(std::move(options)),
        place_(options_.place ? *options_.place
                              : find_world({.engine = options_.backend}, std::getenv)),
        config_(place_.attempt.workers > 0
                    ? with_fewer_workers(std::move(config), place_.attempt.workers)
                    : std::move(config)),
        membership_(place_) {
    if (options_.keep_freed_memory) {
      keep_freed_memory();
    }
    handlers_ = callback_ =
        Callback{.on_first_steps =
                     [this](const Trace& measured, int64_t first, int64_t last) {
                       internal::compare_first_steps(run(), measured, first, last, callback_);
                     },
                 .on_replan = [this](const Plan& /*plan*/) { adopt_new_plan(); },
                 .on_heartbeat =
                     [this](RunPhase phase, int64_t step) {
                       membership_.at_step(step);
                       membership_.at(job_phase(phase));
                     }};
  }
  ~Impl() {
    if (std::uncaught_exceptions() > 0) {
      release();  // without a goodbye, so that the other processes fail too
      return;
    }
    try {
      close();
    } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): only close() can report it
    }
  }
  Impl(const Impl&) = delete;
  Impl& operator=(const Impl&) = delete;

  bool launcher_has_error() const { return launcher_has_error_; }
  bool is_closed() const { return closed_; }
  bool streamed() const { return workload_ != nullptr && workload_->streamed; }

  void add_callback(const Callback& callback) {
    handlers_.append(membership_.leads() ? callback
                                         : Callback{.on_stall = callback.on_stall,
                                                    .on_heartbeat = callback.on_heartbeat,
                                                    .stop_requested = callback.stop_requested});
    set_logs(logs_);
  }

  // Runs `work`. If it fails, the other processes and the launcher are told, and the trainer
  // closes.
  template <typename Work>
  auto guarded(const Work& work) {
    if (closed_) {
      throw Error(ErrorCode::kInvalidArgument, "the trainer is closed, or an earlier call failed");
    }
    try {
      return work();
    } catch (const Error& error) {
      const bool by_stop =
          error.code() == ErrorCode::kInterrupted || error.code() == ErrorCode::kPeerLost;
      if (!loop_ && by_stop && callback_.should_stop()) {
        membership_.interrupt(error);
        release();
        throw Error(ErrorCode::kInterrupted, "interrupted before training");
      }
      fail(error);
      throw;
    } catch (const std::exception& error) {
      fail(as_error(error));
      throw;
    }
  }

  const ResolvedRun& run() {
    if (loop_) {
      return loop_->run();
    }
    if (!prepared_) {
      prepare_run();
    }
    return *prepared_;
  }

  TrainingLoop& loop() {
    if (!loop_) {
      if (run().config.emulates_model()) {
        check_threads();
      }
      membership_.planned(prepared_->plan, prepared_->reductions);
      loop_.emplace(*prepared_, membership_.world(), callback_, recovery_hooks());
      if (resume_) {
        for (const std::string& note : loop_->resume(*std::exchange(resume_, std::nullopt))) {
          callback_.on_note(start_notes_.emplace_back(note));
        }
      } else if (membership_.world() != nullptr && run().model().converted == nullptr) {
        check_equal_weights(loop_->session(), run().plan);
      }
      first_step_ = loop_->steps_done();
    }
    return *loop_;
  }

  // A run on streams logs its single steps too, if it was given a folder.
  double step(const StepInput& input) {
    if (run().workload->streamed && !options_.run_dir.empty()) {
      start();
    }
    return loop().step(input);
  }

  void save(const std::string& run_dir) {
    if (run_dir.empty()) {
      start();
    }
    std::optional<internal::FolderLock> lock;
    std::error_code ignored;
    if (membership_.leads() && !run_dir.empty() &&
        !std::filesystem::equivalent(run_dir, run_dir_, ignored)) {
      if (std::filesystem::exists(run_dir + "/" + kConfigFile) &&
          !std::filesystem::equivalent(run_dir, directory_->path(), ignored)) {
        throw Error(ErrorCode::kInvalidArgument, "this folder holds another run; save elsewhere")
            .in_file(run_dir);
      }
      make_directories(run_dir);
      lock.emplace(run_dir);
    }
    loop().save(run_dir.empty() ? run_dir_ : run_dir);
  }

  DoneEvent fit(const EpochStreams* streams) {
    start([&] { return loop().is_finished(streams); });
    const TrainResult result = loop().fit(run_dir_, streams);
    if (membership_.leads()) {
      internal::finish_run(run(), result, callback_);
    }
    return result.done;
  }

  void close() {
    if (!closed_) {
      guarded([this] {
        loop_.reset();
        leave();
      });
      release();
    }
  }

  void fail(const Error& error) {
    if (!closed_) {
      release();
      launcher_has_error_ = membership_.fail(error);
    }
  }

 private:
  void leave() {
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

  void check_threads() const {
    check_thread_limit((config_.parallel.workers + place_.num_processes - 1) /
                       place_.num_processes);
  }

  void join() {
    if (!std::exchange(joined_, true)) {
      membership_.join(config_.parallel.workers, config_.parallel.timeout_s,
                       to_toml(to_value(config_)), config_.parallel.link_delay_s);
      membership_.at(JobPhase::kPreparing);
      if (membership_.leads()) {
        directory_.emplace(options_, config_.name, place_.attempt);
      }
    }
  }

  void prepare_run() {
    if (!config_.emulates_model()) {  // planning for one starts no thread
      check_threads();
    }
    if (config_.parallel.max_restarts > 0 && place_.attempt.launch_id.empty() &&
        place_.num_processes == 1) {
      callback_.on_note(
          "max_restarts has no effect without a launcher; use launch_processes() or `processes`");
    }
    join();
    if (const std::string note = membership_.network_note(); !note.empty()) {
      callback_.on_note(note);
    }
    internal::PreparedRun prepared =
        internal::set_up_run({.config = config_,
                              .workload = workload_,
                              .optimizer_state = options_.optimizer_state,
                              .options = {.cache_dir = default_cache_dir(),
                                          .fresh = options_.fresh,
                                          .profile_s = options_.profile_s,
                                          .callback = callback_,
                                          .world = membership_.joined()},
                              .directory = directory_ ? &*directory_ : nullptr,
                              .resume = options_.resume});
    resume_ = std::move(prepared.resume);
    start_notes_ = std::move(prepared.notes);
    callback_.on_summary(describe(prepared_.emplace(std::move(prepared.run))));
  }

  // Makes the run folder and starts its log, once nothing can reject the run any more.
  void start(const std::function<bool()>& is_finished = {}) {
    if (started_) {
      if (keeps_records_ && !(is_finished && is_finished())) {
        keeps_records_ = false;
        write_inputs(false);
        start_logs(first_step_, true);
      }
      return;
    }
    join();
    if (directory_) {
      directory_->claim();
    }
    run();
    // Several processes see a stop request together, before their first step.
    if (!loop_ && membership_.world() == nullptr && callback_.should_stop()) {
      throw Error(ErrorCode::kInterrupted, "interrupted");
    }
    loop();
    started_ = true;
    if (!directory_) {
      return;
    }
    const bool is_new = directory_->create();
    run_dir_ = directory_->path();
    // The records of a finished run stay as they are.
    keeps_records_ = place_.attempt.restarts == 0 && directory_->continues() && is_finished &&
                     is_finished() && std::filesystem::exists(run_dir_ + "/" + kTraceFile);
    int64_t last_logged = first_step_;
    if (!keeps_records_) {
      write_inputs(is_new);
      last_logged = start_logs(first_step_, directory_->continues());
    }
    for (const std::string& note : start_notes_) {
      logs_.on_note(note);
    }
    start_notes_.insert(start_notes_.end(), run().notes.begin(), run().notes.end());
    callback_.on_start({run_dir_, start_notes_});
    if (place_.attempt.restarts > 0) {
      callback_.on_recovery({"restart", place_.attempt.cause, first_step_,
                             std::max<int64_t>(0, last_logged - first_step_),
                             config_.parallel.workers});
    }
  }

  void write_inputs(bool folder_is_new) {
    try {
      directory_->record_start("");
      internal::write_run_inputs(run_dir_, run());
      directory_->record_start(internal::settings_digest(run().identity));
    } catch (const Error&) {
      if (folder_is_new) {
        std::error_code ignored;
        std::filesystem::remove_all(run_dir_, ignored);
      }
      throw;
    }
  }

  // With `rewinds`, drops what was logged after `step`. Returns the last step that was logged.
  int64_t start_logs(int64_t step, bool rewinds) {
    const std::string metrics_file = run_dir_ + "/" + kMetricsFile;
    const int64_t last = rewinds ? rewind_metrics(metrics_file, step) : step;
    Callback logs = write_metrics(metrics_file);
    logs.append(write_tensorboard(run_dir_, rewinds ? std::optional(step) : std::nullopt));
    set_logs(std::move(logs));
    return last;
  }

  void set_logs(Callback logs) {
    callback_ = logs_ = std::move(logs);
    callback_.append(handlers_);
  }

  RecoveryHooks recovery_hooks() {
    return {.regroup =
                [this](const Error& failure, const ResolvedRun& before) {
                  const int num_processes = membership_.world()->num_processes();
                  regrouped_ = false;
                  const Regrouping regrouping = membership_.regroup(failure);
                  regrouped_ = true;
                  std::vector<int> ranks;
                  for (const int process : regrouping.survivors) {
                    const std::vector<int> own =
                        ranks_of_process(before.config.parallel.workers, num_processes, process);
                    ranks.insert(ranks.end(), own.begin(), own.end());
                  }
                  ResolvedRun after =
                      internal::replan_for_survivors(before, ranks, membership_.joined());
                  membership_.planned(after.plan, after.reductions);
                  return Survivors{membership_.world(), std::move(after), regrouping.cause};
                },
            .world = [this] { return regrouped_ ? membership_.world() : nullptr; }};
  }

  void adopt_new_plan() {
    membership_.planned(run().plan, run().reductions);
    try {
      if (membership_.leads()) {
        internal::write_run_inputs(run_dir_, run());
        if (run().plan.workers != config_.parallel.workers) {
          directory_->record_start("");  // a restart has all workers again, and plans for them
        }
      }
    } catch (const Error& error) {  // no reason to stop training
      callback_.on_note(fmt::format("the new plan was not written: {}", error.what()));
    }
  }

  void release() {
    closed_ = true;
    loop_.reset();
    directory_.reset();
    // Ranks set libtorch's default for new threads to 1.
    at::set_num_threads(caller_threads_);
  }

  const std::shared_ptr<Workload> workload_;
  const TrainerOptions options_;
  const WorldPlace place_;
  const RunConfig config_;
  const int caller_threads_ = at::get_num_threads();
  Membership membership_;
  Callback logs_;                                    // write the run folder
  Callback handlers_;                                // this object's and the user's
  Callback callback_;                                // both
  std::optional<internal::RunDirectory> directory_;  // in process 0
  std::optional<ResumePoint> resume_;                // until it is loaded
  std::optional<ResolvedRun> prepared_;
  std::optional<TrainingLoop> loop_;
  std::vector<std::string> start_notes_;  // printed before the log began
  int64_t first_step_ = 0;
  std::string run_dir_;  // in process 0
  bool joined_ = false;
  bool started_ = false;
  bool keeps_records_ = false;
  bool regrouped_ = false;
  bool closed_ = false;
  bool launcher_has_error_ = false;
};

Trainer::Trainer(const RunConfig& config, TrainerOptions options)
    : impl_(std::make_unique<Impl>(config_of_registered(config), nullptr, std::move(options))) {}

Trainer::Trainer(const RunConfig& config, Model model, DataSplits data, TrainerOptions options) {
  internal::check_dataset(data.train.get(), model, "the training set");
  if (data.test != nullptr) {
    internal::check_dataset(data.test.get(), model, "the test set");
  }
  RunConfig own = config_of_given(config, model);
  impl_ = std::make_unique<Impl>(
      std::move(own), std::make_shared<Workload>(Workload{std::move(data), std::move(model)}),
      std::move(options));
}

Trainer::Trainer(const RunConfig& config, Model model, const Batch& example,
                 TrainerOptions options) {
  check_model(model);
  RunConfig own = config_of_given(config, model);
  DataSplits data{internal::dataset_of(example, model), nullptr};
  impl_ = std::make_unique<Impl>(
      std::move(own), std::make_shared<Workload>(Workload{std::move(data), std::move(model), true}),
      std::move(options));
}

Trainer::~Trainer() = default;
Trainer::Trainer(Trainer&&) noexcept = default;
Trainer& Trainer::operator=(Trainer&&) noexcept = default;

void Trainer::add_callback(const Callback& callback) { impl_->add_callback(callback); }

Plan Trainer::plan() {
  return impl_->guarded([this] { return impl_->run().plan; });
}

Trace Trainer::prediction() {
  return impl_->guarded([this] { return impl_->run().predicted.trace; });
}

int64_t Trainer::steps_done() {
  return impl_->guarded([this] { return impl_->loop().steps_done(); });
}

DoneEvent Trainer::fit() {
  if (impl_->streamed()) {
    throw Error(ErrorCode::kInvalidArgument,
                "this trainer has no training set; pass streams to fit()");
  }
  return impl_->guarded([this] { return impl_->fit(nullptr); });
}

DoneEvent Trainer::fit(BatchStream& train, BatchStream* test, int64_t epochs) {
  if (!impl_->streamed() || epochs < 1) {
    throw Error(
        ErrorCode::kInvalidArgument,
        "fit() on streams needs at least one epoch, and a trainer that was given an example batch");
  }
  constexpr int64_t kMostEpochs = 1'000'000'000;  // so that no count of steps overflows
  if (epochs > kMostEpochs) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected at most {} epochs, found {}", kMostEpochs, epochs));
  }
  const EpochStreams streams{train, test, epochs};
  return impl_->guarded([&] { return impl_->fit(&streams); });
}

double Trainer::step(const Batch& batch, const std::vector<OptimizerSettings>& groups) {
  const std::string schedule = plan().schedule;
  if (!has_flush(*find_schedule(schedule).builtin)) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("step() needs a schedule with a flush, and {} has none; call fit(), or "
                            "use 1f1b",
                            schedule))
        .at_key("parallel.schedule");
  }
  const StepInput input{training_batch(batch, impl_->run().model()), groups};
  return impl_->guarded([&] { return impl_->step(input); });
}

TrialStep Trainer::try_step(const Batch& batch, const std::vector<OptimizerSettings>& groups) {
  if (plan().split_parts > 1) {
    throw Error(ErrorCode::kUnsupported,
                "try_step() does not support tensor parallelism; use `millrace verify`");
  }
  const StepInput input{training_batch(batch, impl_->run().model()), groups};
  return impl_->guarded([&] { return impl_->loop().try_step(input); });
}

EvalEvent Trainer::evaluate() {
  plan();
  const Dataset* test = impl_->run().data().test.get();
  if (test == nullptr) {
    throw Error(ErrorCode::kInvalidArgument, "there is no test set; pass a data set to evaluate()");
  }
  return evaluate(*test);
}

EvalEvent Trainer::evaluate(const Dataset& dataset) {
  plan();
  internal::check_dataset(&dataset, impl_->run().model(), "the data set");
  return unless_interrupted(impl_->guarded([&] { return impl_->loop().evaluate(dataset); }));
}

EvalEvent Trainer::evaluate(BatchStream& stream) {
  return unless_interrupted(impl_->guarded([&] { return impl_->loop().evaluate(stream); }));
}

at::Tensor Trainer::predict(const at::Tensor& inputs) { return predict_all({inputs}).front(); }

Tensors Trainer::predict_all(const Tensors& inputs) {
  plan();
  BatchList batches =
      internal::prediction_batches(inputs, impl_->run().model(), impl_->run().config.train.batch);
  return impl_->guarded(
      [&] { return internal::joined_outputs(impl_->loop().session().predict(batches)); });
}

StateDict Trainer::state_dict() {
  return impl_->guarded([this] {
    const Model& model = impl_->run().model();
    const std::vector<std::string> names = state_names(model);
    const StateDict all =
        by_name(impl_->loop().session().state_everywhere({names.begin(), names.end()}));
    StateDict state = public_state(model, all);
    for (auto& [name, tensor] : state) {
      tensor = tensor.clone();
    }
    return state;
  });
}

StateDict Trainer::optimizer_state() {
  return impl_->guarded([this] {
    const OptimizerState kept = millrace::optimizer_state(impl_->run().config.train);
    std::set<std::string> names;
    for (const std::string& parameter : parameter_names(impl_->run().model())) {
      for (const std::string& buffer : kept.buffers) {
        names.insert(fmt::format("{}/{}", parameter, buffer));
      }
      names.insert(parameter + "/updates");
    }
    StateDict state;
    for (const NamedTensor& item : impl_->loop().session().state_everywhere(names)) {
      state[item.name] = item.tensor.clone();
    }
    return state;
  });
}

void Trainer::save_checkpoint(const std::string& run_dir) {
  impl_->guarded([&] { impl_->save(run_dir); });
}

void Trainer::abort(const Error& error) { impl_->fail(error); }

void Trainer::close() { impl_->close(); }

bool Trainer::is_closed() const { return impl_->is_closed(); }

bool Trainer::launcher_has_error() const { return impl_->launcher_has_error(); }

}  // namespace millrace
