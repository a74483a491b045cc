// The state behind a Trainer. It joins the world, plans and allocates, each when that is first
// needed, so that callbacks added after construction see all of it.
#pragma once

#include <ATen/Parallel.h>

#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/api/internal/run_directory.h"
#include "millrace/api/trainer.h"
#include "millrace/report/output.h"
#include "millrace/train/membership.h"
#include "millrace/train/training_loop.h"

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

  void add_callback(const Callback& callback);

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

  const ResolvedRun& run();
  TrainingLoop& loop();
  double step(const StepInput& input);
  DoneEvent fit(const EpochStreams* streams);
  void save(const std::string& run_dir);
  void close();
  void fail(const Error& error);

 private:
  void leave();
  void check_threads() const;
  void join();
  void prepare_run();
  RecoveryHooks recovery_hooks();
  void release();

  // The run folder and its logs: trainer_folder.cc.
  void start(const std::function<bool()>& is_finished = {});
  void write_inputs(bool folder_is_new);
  int64_t start_logs(int64_t step, bool rewinds);
  void set_logs(Callback logs);
  void adopt_new_plan();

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

}  // namespace millrace
