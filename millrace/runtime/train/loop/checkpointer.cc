#include "millrace/runtime/train/loop/checkpointer.h"

#include <fmt/format.h>

#include <filesystem>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/state/copy_budget.h"
#include "millrace/runtime/train/state/identity.h"

namespace millrace {
namespace {

std::string checkpoints_of(const std::string& run_dir) { return run_dir + "/checkpoints"; }

}  // namespace

std::vector<std::string> Checkpointer::resume(const ResumePoint& point) {
  const CheckpointManifest& manifest = point.manifest;
  std::vector<std::string> notes = active_.backend().resume(point);
  active_.progress().move_to(
      {manifest.step, manifest.epoch, manifest.step_in_epoch, active_.position().steps_per_epoch});
  saved_at_ = active_.position();
  saved_in_ = point.path;
  lineage_ = lineage_after(manifest);
  caller_state_.restore(point);
  if (control_.overrides.lr) {
    notes.push_back(
        fmt::format("lr stays {}, as it was set during the run", *control_.overrides.lr));
  }
  active_.identity().values["run.resumed_from"] = fmt::format(
      "step {} with digest {}", manifest.step, digest_of(to_json(to_value(manifest), -1)));
  notes.emplace_back(fmt::format("resumed from {} at step {}", point.path, active_.step()));
  const auto plan = manifest.identity.values.find("run.plan");
  if (plan != manifest.identity.values.end() && plan->second != describe(active_.run().plan)) {
    notes.emplace_back(
        fmt::format("the plan is {} (was {})", describe(active_.run().plan), plan->second));
  }
  if (active_.progress().reached_last_step()) {
    notes.emplace_back("nothing is left to train: the checkpoint is at this run's last step");
  }
  return notes;
}

CheckpointManifest Checkpointer::manifest_with(const CheckpointManifest& recorded) const {
  const TrainConfig& config = active_.config().train;
  CheckpointManifest manifest = recorded;
  manifest.model = active_.run().model().name;
  manifest.step = active_.step();
  manifest.epoch = active_.position().epoch;
  manifest.step_in_epoch = active_.position().step_in_epoch;
  manifest.batch = config.batch;
  manifest.samples = active_.streamed() ? 0 : active_.run().data().train->size();
  manifest.seed = config.seed;
  manifest.optimizer = config.optimizer;
  manifest.identity = active_.identity();
  manifest.identity.values["run.plan"] = describe(active_.run().plan);
  manifest.identity.values[kLineageKey] = lineage_;
  manifest.identity.values.insert(recorded.identity.values.begin(), recorded.identity.values.end());
  if (config.scales_loss()) {
    manifest.loss_scale = active_.session().loss_scale();
  }
  return manifest;
}

// Collective.
bool Checkpointer::allows_background() const {
  return active_.config().train.checkpoint_in_background.value_or(true) &&
         active_.in_any_process(active_.world().leads() && control_.saves_in_background);
}

void Checkpointer::write(const std::string& run_dir, SaveKind kind) {
  finish_save();
  callback_.on_heartbeat(RunPhase::kSaving, active_.step());
  CheckpointManifest recorded;
  SaveRequest request;
  caller_state_.gather_positions();
  in_process_0(active_.world(), [&] {
    caller_state_.record(recorded);
    request.user_tensors = control_.user_tensors ? control_.user_tensors() : StateDict();
  });
  request.dir = checkpoints_of(run_dir);
  request.manifest = manifest_with(recorded);
  request.memory = copies_;
  if (kind == SaveKind::kPeriodic && allows_background()) {
    request.may_copy = [this](int64_t bytes) {
      return should_copy_state(active_.run(), active_.world(), bytes, copies_->capacity_bytes());
    };
  }
  auto saving = std::make_unique<SessionSave>(active_.backend(), active_.run().model(),
                                              active_.config().train, std::move(request));
  const CheckpointEvent event{saving->path(), saving->step()};
  const std::string note = saving->note();
  const bool blocks = !saving->is_in_background();
  if (blocks) {
    saving->finish(active_.world());
    saving.reset();
  }
  pending_ = std::move(saving);
  reported_ = false;
  if (kind != SaveKind::kExtra) {
    saved_at_ = active_.position();
    saved_in_ = event.path;
    restart_timer();
  }
  const auto edit = [this, path = event.path](const ManifestEdit& change) {
    edit_saved(path, change);
  };
  relay_.run_callbacks([&] {
    if (!note.empty() && std::exchange(last_note_, note) != note) {
      callback_.on_detail(note);
    }
    caller_state_.add_unsealed(event.path, {recorded, edit});
    callback_.on_state_taken(event);
    if (blocks) {
      callback_.on_checkpoint(event);
    }
  });
}

void Checkpointer::edit_saved(const std::string& path, const ManifestEdit& edit) {
  if (pending_ != nullptr && pending_->path() == path) {
    pending_->edit_manifest(edit);
  } else if (std::filesystem::exists(path)) {
    edit_manifest(path, edit);
  }
}

// Collective. A pending save counts.
bool Checkpointer::is_saved_in(const std::string& run_dir) const {
  std::error_code ignored;
  return active_.in_any_process(
      active_.world().leads() && saved_at_ && saved_at_->step == active_.step() &&
      saved_at_->epoch == active_.position().epoch &&
      std::filesystem::equivalent(std::filesystem::path(saved_in_).parent_path(),
                                  checkpoints_of(run_dir), ignored));
}

void Checkpointer::save(const std::string& run_dir, bool is_extra) {
  write(run_dir, is_extra ? SaveKind::kExtra : SaveKind::kBlocking);
}

void Checkpointer::save_unless_saved(const std::string& run_dir) {
  finish_save();
  if (!is_saved_in(run_dir)) {
    save(run_dir);
  }
}

void Checkpointer::save_after_failure(const std::string& run_dir) {
  const auto attempt = [this](const std::function<void()>& work) {
    try {
      work();
    } catch (const RecoverableError& error) {
      callback_.on_note(fmt::format("no checkpoint was written: {}", error.what()));
    }
  };
  attempt([this] { finish_save(); });
  if (control_.recovers && active_.step() > 0) {
    attempt([&] { save_unless_saved(run_dir); });
  }
}

void Checkpointer::start_save(const std::string& run_dir) {
  if (!is_saved_in(run_dir)) {
    write(run_dir, SaveKind::kPeriodic);
  }
}

void Checkpointer::finish_save() {
  if (pending_ == nullptr) {
    return;
  }
  callback_.on_heartbeat(RunPhase::kSaving, active_.step());
  const CheckpointEvent event{pending_->path(), pending_->step()};
  try {
    pending_->finish(active_.world());
  } catch (const Error&) {
    abandon_save();
    throw;
  }
  pending_.reset();
  relay_.run_callbacks([&] {
    if (!std::exchange(reported_, true)) {
      callback_.on_checkpoint(event);
    }
  });
}

void Checkpointer::report_saved() {
  if (pending_ != nullptr && pending_->is_committed() && !std::exchange(reported_, true)) {
    callback_.on_checkpoint({pending_->path(), pending_->step()});
  }
}

void Checkpointer::abandon_save() {
  pending_.reset();
  forget_last();
}

bool Checkpointer::is_due() const {
  const TrainConfig& config = active_.config().train;
  return (config.checkpoint_every_steps > 0 &&
          active_.step() % config.checkpoint_every_steps == 0) ||
         ((config.checkpoint_every_s > 0 || pending_ != nullptr) &&
          active_.in_any_process(save_time_has_come()));
}

bool Checkpointer::save_time_has_come() const {
  const double interval_s = active_.config().train.checkpoint_every_s;
  return active_.world().leads() && ((interval_s > 0 && monotonic_s() - saved_s_ >= interval_s) ||
                                     (pending_ != nullptr && pending_->has_failed()));
}

void Checkpointer::restart_timer() { saved_s_ = monotonic_s(); }

}  // namespace millrace
