// When a TrainingLoop saves, what it records beside the tensors, and how it resumes.
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/checkpoint/writer.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/loop/training_loop.h"
#include "millrace/train/state/identity.h"

namespace millrace {
namespace {

constexpr const char* kOverridesKey = "run.optimizer_settings";

std::string checkpoints_of(const std::string& run_dir) { return run_dir + "/checkpoints"; }

}  // namespace

std::vector<std::string> TrainingLoop::resume(const ResumePoint& point) {
  const CheckpointManifest& manifest = point.manifest;
  std::vector<std::string> notes;
  const bool fits = control_.has_external_model() || load_session(*session_, point);
  if (session_->keeps_stale_rows() && (!fits || manifest.replica_tensors.empty())) {
    notes.emplace_back(
        "the checkpoint has no embedding stores of this graph method and layout: stale embeddings "
        "and gradients start from zero");
  } else if (!fits) {
    notes.emplace_back(
        "the checkpoint's per-replica state is of another rule or layout: all replicas start from "
        "the consensus weights");
  }
  if (manifest.loss_scale) {
    session_->set_loss_scale(
        {std::clamp(manifest.loss_scale->scale, LossScale::kLeast, LossScale::kMost),
         manifest.loss_scale->finite_steps});
  }
  position_.step = plan_step_ = reported_step_ = manifest.step;
  position_.epoch = manifest.epoch;
  position_.step_in_epoch = manifest.step_in_epoch;
  saved_at_ = position_;
  saved_in_ = point.path;
  stream_state_ = manifest.stream_state;
  resumed_identity_ = manifest.identity;
  for (const auto& [key, value] : manifest.identity.values) {
    if (key.starts_with("stream.")) {
      run_.identity.values[key] = value;
    } else if (key == kUserTextKey) {
      user_state_.first = value;
    } else if (key == kUserChecksumKey) {
      World& world = session_->world();
      user_state_.second = broadcast_tensors(
          world, world.leads() ? by_name(point.reader->read_user_tensors()) : StateDict());
    } else if (key == kOverridesKey) {
      control_.overrides = decode_overrides(value);
    }
  }
  if (control_.overrides.groups.size() != run_.config.train.groups.size()) {
    control_.overrides.groups.clear();
  }
  if (control_.overrides.lr) {
    notes.push_back(
        fmt::format("lr stays {}, as it was set during the run", *control_.overrides.lr));
  }
  run_.identity.values["run.resumed_from"] = fmt::format(
      "step {} with digest {}", manifest.step, digest_of(to_json(to_value(manifest), -1)));
  notes.emplace_back(fmt::format("resumed from {} at step {}", point.path, position_.step));
  const auto plan = manifest.identity.values.find("run.plan");
  if (plan != manifest.identity.values.end() && plan->second != describe(run_.plan)) {
    notes.emplace_back(fmt::format("the plan is {} (was {})", describe(run_.plan), plan->second));
  }
  if (reached_last_step()) {
    notes.emplace_back("nothing is left to train: the checkpoint is at this run's last step");
  }
  return notes;
}

void TrainingLoop::check_stream(BatchStream& stream) {
  const std::string id = run_.identity.values["stream.id"] = stream.id();
  const std::string length = run_.identity.values["stream.batches"] =
      std::to_string(stream.length());
  std::optional<RunIdentity> saved = std::exchange(resumed_identity_, std::nullopt);
  if (!saved) {
    return;
  }
  const std::string saved_id = saved->values["stream.id"];
  const std::string saved_length = saved->values["stream.batches"];
  std::string difference;
  if (!id.empty() && !saved_id.empty() && id != saved_id) {
    difference = fmt::format("data_id {}, and this run has {}", in_quotes(saved_id), in_quotes(id));
  } else if (!saved_length.empty() && length != saved_length) {
    difference = fmt::format("{} batches per epoch, and this run has {}", saved_length, length);
  }
  if (!difference.empty() && position_.step_in_epoch > 0) {
    run_.identity.values["stream.id"] = saved_id;
    run_.identity.values["stream.batches"] = saved_length;
    resumed_identity_ = std::move(saved);
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("the checkpoint is in the middle of an epoch of data with {}; resume with "
                    "the same data",
                    difference));
  }
  if (!difference.empty()) {
    callback_.on_note("the data has changed: the checkpoint was made with " + difference);
    return;
  }
  if (id.empty() || saved_id.empty()) {
    callback_.on_note(
        fmt::format("the data's content {} not compared with the checkpoint's; a data_id lets a "
                    "resumed run check it",
                    stream.length() > 0 ? "was" : "and length were"));
  }
  stream.restore(stream_state_);
}

bool TrainingLoop::save_time_has_come() const {
  const double interval_s = run_.config.train.checkpoint_every_s;
  return interval_s > 0 && session_->world().leads() && monotonic_s() - saved_s_ >= interval_s;
}

bool TrainingLoop::checkpoint_is_due() {
  const TrainConfig& config = run_.config.train;
  return (config.checkpoint_every_steps > 0 &&
          position_.step % config.checkpoint_every_steps == 0) ||
         (config.checkpoint_every_s > 0 && session_->all_reduce_or(save_time_has_come()));
}

void TrainingLoop::save_unless_saved(const std::string& run_dir) {
  std::error_code ignored;
  const bool saved = session_->world().leads() && saved_at_ && saved_at_->step == position_.step &&
                     saved_at_->epoch == position_.epoch &&
                     std::filesystem::equivalent(std::filesystem::path(saved_in_).parent_path(),
                                                 checkpoints_of(run_dir), ignored);
  if (!session_->all_reduce_or(saved)) {
    save(run_dir);
  }
}

void TrainingLoop::save_after_failure(const std::string& run_dir) {
  try {
    if (control_.recovers && position_.step > 0) {
      save_unless_saved(run_dir);
    }
  } catch (const RecoverableError& error) {
    callback_.on_note(fmt::format("no checkpoint was written: {}", error.what()));
  }
}

void TrainingLoop::record_caller_state(CheckpointManifest& manifest) {
  if (stream_ != nullptr) {
    stream_state_ = stream_->state(position_.epoch, position_.step_in_epoch);
  }
  manifest.stream_state = stream_state_;
  if (control_.user_text) {
    manifest.identity.values[kUserTextKey] = control_.user_text();
  }
  if (control_.overrides != StepOverrides()) {
    manifest.identity.values[kOverridesKey] = encode_overrides(control_.overrides);
  }
}

// Reading the test data may draw from the generator that orders the next epoch, and a callback may
// change the learning rate. A run that resumes from this step repeats neither.
void TrainingLoop::update_unsealed() {
  if (unsealed_.empty()) {
    return;
  }
  try {
    CheckpointManifest now;
    record_caller_state(now);
    for (auto& [path, recorded] : unsealed_) {
      if (std::exchange(recorded, now) != now && std::filesystem::exists(path)) {
        edit_manifest(path, [&now](CheckpointManifest& manifest) {
          manifest.stream_state = now.stream_state;
          manifest.identity.values.erase(kOverridesKey);
          for (const auto& [key, value] : now.identity.values) {
            manifest.identity.values[key] = value;
          }
        });
      }
    }
  } catch (const std::exception& error) {
    callback_.on_note(fmt::format(
        "the checkpoint lacks the last changes to settings and generators: {}", error.what()));
  }
}

void TrainingLoop::save(const std::string& run_dir, bool is_extra) {
  callback_.on_heartbeat(RunPhase::kSaving, position_.step);
  CheckpointManifest recorded;
  StateDict user_tensors;
  StateDict external;
  in_process_0(session_->world(), [&] {
    external = control_.has_external_model() ? control_.external.state() : StateDict();
    record_caller_state(recorded);
    user_tensors = control_.user_tensors ? control_.user_tensors() : StateDict();
  });
  const TrainConfig& config = run_.config.train;
  CheckpointManifest manifest = recorded;
  manifest.model = run_.model().name;
  manifest.step = position_.step;
  manifest.epoch = position_.epoch;
  manifest.step_in_epoch = position_.step_in_epoch;
  manifest.batch = config.batch;
  manifest.samples = streamed() ? 0 : run_.data().train->size();
  manifest.seed = config.seed;
  manifest.optimizer = config.optimizer;
  manifest.identity = run_.identity;
  manifest.identity.values["run.plan"] = describe(run_.plan);
  manifest.identity.values.insert(recorded.identity.values.begin(), recorded.identity.values.end());
  if (config.scales_loss()) {
    manifest.loss_scale = session_->loss_scale();
  }
  const std::string path = save_session(*session_, run_.model(), config, checkpoints_of(run_dir),
                                        std::move(manifest), user_tensors, external);
  if (!is_extra) {
    saved_at_ = position_;
    saved_in_ = path;
    saved_s_ = monotonic_s();
  }
  run_callbacks([&] {
    unsealed_[path] = recorded;
    callback_.on_checkpoint({path, position_.step});
  });
}

}  // namespace millrace
