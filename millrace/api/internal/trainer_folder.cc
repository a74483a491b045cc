// When a Trainer makes its run folder, and what it writes there beside the training loop.
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "millrace/api/internal/run_records.h"
#include "millrace/api/internal/trainer_impl.h"
#include "millrace/base/file.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/core/report/run_metrics.h"
#include "millrace/core/report/tensorboard.h"
#include "millrace/runtime/train/between_processes.h"

namespace millrace {

// Makes the run folder and starts its log, once nothing can reject the run any more.
void Trainer::Impl::start(const std::function<bool()>& is_finished) {
  if (started_) {
    if (keeps_records_ && !(is_finished && is_finished())) {
      keeps_records_ = false;
      write_inputs(false);
      start_logs(first_step_, true);
    }
    return;
  }
  join();
  const bool has_weights = loop_.has_value();
  if (directory_ && !has_weights) {
    directory_->claim();
  }
  run();
  // Several processes see a stop request together, before their first step.
  if (!loop_ && membership_.world() == nullptr && callback_.should_stop()) {
    throw Error(ErrorCode::kInterrupted, "interrupted");
  }
  loop();
  int64_t last_logged = 0;
  if (has_weights) {  // which an unusable folder must not cost
    in_process_0(loop_->active().world(), [&] { last_logged = open_folder(is_finished); });
  } else if (directory_) {
    last_logged = open_folder(is_finished);
  }
  started_ = true;
  loop_->relay().run_callbacks([&] {
    callback_.on_start({run_dir_, start_notes_});
    if (place_.attempt.restarts > 0) {
      callback_.on_recovery({"restart", place_.attempt.cause, first_step_,
                             std::max<int64_t>(0, last_logged - first_step_),
                             config_.parallel.workers});
    }
  });
}

// Returns the last step that was logged.
int64_t Trainer::Impl::open_folder(const std::function<bool()>& is_finished) {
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
    events_.logs().on_note(note);
  }
  start_notes_.insert(start_notes_.end(), run().notes.begin(), run().notes.end());
  return last_logged;
}

void Trainer::Impl::write_inputs(bool folder_is_new) {
  try {
    directory_->record_start("");
    internal::write_run_inputs(run_dir_, run(), options_);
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
int64_t Trainer::Impl::start_logs(int64_t step, bool rewinds) {
  const std::string metrics_file = run_dir_ + "/" + kMetricsFile;
  const int64_t last = rewinds ? rewind_metrics(metrics_file, step) : step;
  Callback logs = write_metrics(metrics_file, options_.reword);
  logs.append(write_tensorboard(run_dir_, rewinds ? std::optional(step) : std::nullopt));
  events_.set_logs(std::move(logs));
  return last;
}

void Trainer::Impl::adopt_new_plan() {
  membership_.planned(run().plan, run().reductions);
  try {
    if (membership_.leads()) {
      internal::write_run_inputs(run_dir_, run(), options_);
      if (run().plan.workers != config_.parallel.workers) {
        directory_->record_start("");  // a restart has all workers again, and plans for them
      }
    }
  } catch (const Error& error) {  // no reason to stop training
    callback_.on_note(fmt::format("the new plan was not written: {}", error.what()));
  }
}

void Trainer::Impl::save(const std::string& run_dir) {
  if (run_dir.empty()) {
    start();
  }
  std::optional<internal::FolderLock> lock;
  std::error_code ignored;
  in_process_0(loop().active().world(), [&] {
    if (run_dir.empty() || std::filesystem::equivalent(run_dir, run_dir_, ignored)) {
      return;
    }
    if (std::filesystem::exists(run_dir + "/" + kConfigFile) &&
        !std::filesystem::equivalent(run_dir, directory_->path(), ignored)) {
      throw Error(ErrorCode::kInvalidArgument, "this folder holds another run; save elsewhere")
          .in_file(run_dir);
    }
    make_directories(run_dir);
    lock.emplace(run_dir);
  });
  loop().checkpointer().save(run_dir.empty() ? run_dir_ : run_dir,
                             loop().active().in_any_process(lock.has_value()));
}

}  // namespace millrace
