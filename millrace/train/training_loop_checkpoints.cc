// When a TrainingLoop saves, what it records beside the tensors, and how it resumes.
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/checkpoint/writer.h"
#include "millrace/train/identity.h"
#include "millrace/train/training_loop.h"

namespace millrace {
namespace {

std::string checkpoints_of(const std::string& run_dir) { return run_dir + "/checkpoints"; }

}  // namespace

std::vector<std::string> TrainingLoop::resume(const ResumePoint& point) {
  const CheckpointManifest& manifest = point.manifest;
  std::vector<std::string> notes;
  const bool fits = load_session(*session_, point);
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
    }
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
  if (!session_->world().leads()) {
    return;  // its stream is not read
  }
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

// Reading the test data may draw from the generator that orders the next epoch. A run that resumes
// from this step does not evaluate it again, so its checkpoint gets the state after the evaluation.
void TrainingLoop::update_saved_stream_state() {
  if (stream_ == nullptr || !session_->world().leads() || !saved_at_ ||
      saved_at_->step != position_.step || saved_at_->epoch != position_.epoch) {
    return;
  }
  std::string state = stream_->state(position_.epoch, position_.step_in_epoch);
  if (state != stream_state_) {
    stream_state_ = std::move(state);
    replace_stream_state(saved_in_, stream_state_);
  }
}

void TrainingLoop::save(const std::string& run_dir) {
  callback_.on_heartbeat(RunPhase::kSaving, position_.step);
  if (stream_ != nullptr && session_->world().leads()) {
    stream_state_ = stream_->state(position_.epoch, position_.step_in_epoch);
  }
  const TrainConfig& config = run_.config.train;
  CheckpointManifest manifest;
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
  manifest.stream_state = stream_state_;
  if (config.scales_loss()) {
    manifest.loss_scale = session_->loss_scale();
  }
  const std::string path =
      save_session(*session_, run_.model(), config, checkpoints_of(run_dir), std::move(manifest));
  saved_at_ = position_;
  saved_in_ = path;
  saved_s_ = monotonic_s();
  if (session_->world().leads()) {
    callback_.on_checkpoint({path, position_.step});
  }
}

}  // namespace millrace
