// The state behind a Trainer. It joins the world, plans and allocates, each when that is first
// needed, so that callbacks added after construction see all of it.
//
// A run's identity is compared between processes and with the checkpoint before anything is
// measured. The run folder is made only after the checkpoint has loaded, so a rejected run changes
// nothing. Process 0 may, however, already have received another host's checkpoint, with its
// configuration, metrics and best checkpoint.
#pragma once

#include <ATen/Parallel.h>

#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "millrace/api/internal/event_dispatch.h"
#include "millrace/api/internal/run_directory.h"
#include "millrace/api/internal/run_setup.h"
#include "millrace/api/trainer.h"
#include "millrace/core/report/output.h"
#include "millrace/runtime/train/loop/training_loop.h"
#include "millrace/runtime/train/membership.h"

namespace millrace {

class Trainer::Impl {
 public:
  // `workload`: null if `config` names it.
  Impl(RunConfig config, std::shared_ptr<Workload> workload, TrainerOptions options);
  ~Impl();
  Impl(const Impl&) = delete;
  Impl& operator=(const Impl&) = delete;

  bool launcher_has_error() const { return launcher_has_error_; }
  bool is_closed() const { return closed_; }
  bool streamed() const { return workload_ != nullptr && workload_->streamed; }

  RunControl& control() { return control_; }
  internal::EventDispatch& events() { return events_; }
  bool leads() const { return membership_.leads(); }
  bool forwards_calls() { return depth_ > 0 && membership_.world() != nullptr; }

  // Throws if another thread is in a call.
  std::unique_lock<std::recursive_mutex> lock();
  // The same, and it throws inside a callback.
  std::unique_lock<std::recursive_mutex> lock_outside_callbacks(const char* method);

  // Runs `work`. If it fails and cannot recover, the other processes and the launcher are told,
  // and the trainer closes.
  template <typename Work>
  auto guarded(const Work& work) {
    if constexpr (std::is_void_v<decltype(work())>) {
      run_guarded(work);
    } else {
      decltype(work()) result{};
      run_guarded([&] { result = work(); });
      return result;
    }
  }

  // The same for work that all processes do. From a callback, the others are sent `call`.
  template <typename Work>
  auto collective(const ForwardedCall& call, const Work& work) {
    const auto held = lock();
    const bool in_callback = depth_ > 0;
    check_allowed(call.method);
    return guarded([&] {
      if (in_callback) {
        loop().relay().forward(call);
      }
      return work();
    });
  }
  // Throws in a callback that may not use the workers.
  void check_allowed(const std::string& method) const;

  const ResolvedRun& run();
  TrainingLoop& loop();
  const Model& trained_model() { return loop_ ? loop_->active().model() : run().model(); }
  StepRunner& single_steps();
  int64_t keep_recovery_point(bool renews);
  void recover();
  DoneEvent fit(const EpochStreams* streams);
  void replace_model(RunConfig config, std::shared_ptr<Workload> workload,
                     const StateDict& optimizer_state);

  // What a callback's calls do in every process: trainer_calls.cc.
  StateDict read_state(const std::vector<std::string>& names);  // may share memory with the workers
  // Checks the inputs, and returns the collective part.
  std::function<Tensors()> prediction_of(const Tensors& inputs);
  using Update = std::function<StateDict(const StepGradients&)>;
  void set_update(const Update& update);
  const ConvertedParts& converted() const;
  void set_graphs(const std::string& manifest, StateDict tensors) const;
  std::optional<Error> export_weights(const std::string& path, int64_t max_shard_bytes,
                                      const std::vector<std::string>& sources);
  void save(const std::string& run_dir);

  void close();
  void fail(const Error& error);

 private:
  void run_guarded(const std::function<void()>& work);
  void handle_failure(const Error& error);
  void finish(const TrainResult& result);
  void check_not_preparing() const;
  void serve(const ForwardedCall& call);
  internal::PreparedRun set_up(const StateDict& optimizer_state, bool continues);
  RunConfig for_same_workers(RunConfig config);
  void leave();
  void check_threads() const;
  void join();
  void agree_on_resume();
  void agree_on_batch();
  void prepare_run();
  RecoveryHooks recovery_hooks();
  void release();

  // The run folder and its logs: trainer_folder.cc.
  void start(const std::function<bool()>& is_finished = {});
  int64_t open_folder(const std::function<bool()>& is_finished);
  void write_inputs(bool folder_is_new);
  int64_t start_logs(int64_t step, bool rewinds);
  void adopt_new_plan();

  std::shared_ptr<Workload> workload_;  // the caller's; null if the configuration names it
  const TrainerOptions options_;
  const WorldPlace place_;
  RunConfig config_;
  std::string resume_path_ = options_.resume;  // empty if this process lacks the checkpoint
  const int caller_threads_ = at::get_num_threads();
  const std::shared_ptr<Membership> shared_membership_;  // with a LaunchedWorld, if there is one
  Membership& membership_ = *shared_membership_;
  std::recursive_mutex mutex_;
  int depth_ = 0;  // of calls; above 1, a callback has made one
  RunControl control_;
  internal::EventDispatch events_;
  const Callback& callback_ = events_.callback();
  std::optional<internal::RunDirectory> directory_;  // in process 0
  std::optional<ResumePoint> resume_;                // until it is loaded
  std::optional<ResolvedRun> prepared_;
  std::shared_ptr<Workload> prepared_workload_;  // of `prepared_`
  std::optional<TrainingLoop> loop_;
  std::vector<std::string> start_notes_;  // printed before the log began
  int64_t first_step_ = 0;
  std::string run_dir_;        // in process 0
  std::optional<Error> loss_;  // of a process, until recover()
  bool caller_recovers_ = false;
  bool joined_ = false;
  bool started_ = false;
  bool keeps_records_ = false;
  bool regrouped_ = false;
  bool closed_ = false;
  bool launcher_has_error_ = false;
};

}  // namespace millrace
