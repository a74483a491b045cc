#include "millrace/train/loop/checkpointer.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/state/identity.h"

namespace millrace {
namespace {

std::string checkpoints_of(const std::string& run_dir) { return run_dir + "/checkpoints"; }

}  // namespace

std::vector<std::string> Checkpointer::resume(const ResumePoint& point) {
  const CheckpointManifest& manifest = point.manifest;
  std::vector<std::string> notes;
  const bool fits = control_.has_external_model() || load_session(active_.session(), point);
  const std::optional<StaleHalos> stale = active_.session().data_mode().traits().stale_halos;
  if (stale && (!fits || manifest.replica_tensors.empty())) {
    notes.push_back(stale->note_if_lost);
  } else if (!fits) {
    notes.emplace_back(
        "the checkpoint's per-replica state is of another rule or layout: all replicas start from "
        "the consensus weights");
  }
  if (manifest.loss_scale) {
    active_.session().set_loss_scale(
        {std::clamp(manifest.loss_scale->scale, LossScale::kLeast, LossScale::kMost),
         manifest.loss_scale->finite_steps});
  }
  active_.progress().move_to(
      {manifest.step, manifest.epoch, manifest.step_in_epoch, active_.position().steps_per_epoch});
  saved_at_ = active_.position();
  saved_in_ = point.path;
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

void Checkpointer::save(const std::string& run_dir, bool is_extra) {
  callback_.on_heartbeat(RunPhase::kSaving, active_.step());
  CheckpointManifest recorded;
  StateDict user_tensors;
  StateDict external;
  in_process_0(active_.world(), [&] {
    external = control_.has_external_model() ? control_.external.state() : StateDict();
    caller_state_.record(recorded);
    user_tensors = control_.user_tensors ? control_.user_tensors() : StateDict();
  });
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
  manifest.identity.values.insert(recorded.identity.values.begin(), recorded.identity.values.end());
  if (config.scales_loss()) {
    manifest.loss_scale = active_.session().loss_scale();
  }
  const std::string path =
      save_session(active_.session(), active_.run().model(), config, checkpoints_of(run_dir),
                   std::move(manifest), user_tensors, external);
  if (!is_extra) {
    saved_at_ = active_.position();
    saved_in_ = path;
    restart_timer();
  }
  relay_.run_callbacks([&] {
    caller_state_.add_unsealed(path, recorded);
    callback_.on_checkpoint({path, active_.step()});
  });
}

void Checkpointer::save_unless_saved(const std::string& run_dir) {
  std::error_code ignored;
  const bool saved = active_.world().leads() && saved_at_ && saved_at_->step == active_.step() &&
                     saved_at_->epoch == active_.position().epoch &&
                     std::filesystem::equivalent(std::filesystem::path(saved_in_).parent_path(),
                                                 checkpoints_of(run_dir), ignored);
  if (!active_.in_any_process(saved)) {
    save(run_dir);
  }
}

void Checkpointer::save_after_failure(const std::string& run_dir) {
  try {
    if (control_.recovers && active_.step() > 0) {
      save_unless_saved(run_dir);
    }
  } catch (const RecoverableError& error) {
    callback_.on_note(fmt::format("no checkpoint was written: {}", error.what()));
  }
}

bool Checkpointer::is_due() const {
  const TrainConfig& config = active_.config().train;
  return (config.checkpoint_every_steps > 0 &&
          active_.step() % config.checkpoint_every_steps == 0) ||
         (config.checkpoint_every_s > 0 && active_.in_any_process(save_time_has_come()));
}

bool Checkpointer::save_time_has_come() const {
  const double interval_s = active_.config().train.checkpoint_every_s;
  return interval_s > 0 && active_.world().leads() && monotonic_s() - saved_s_ >= interval_s;
}

void Checkpointer::restart_timer() { saved_s_ = monotonic_s(); }

}  // namespace millrace
