#include "millrace/runtime/train/loop/caller_state.h"

#include <fmt/format.h>

#include <exception>

#include "millrace/base/text.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/loop/pausing_stream.h"

namespace millrace {
namespace {

constexpr const char* kOverridesKey = "run.optimizer_settings";

}  // namespace

void CallerState::restore(const ResumePoint& point) {
  const CheckpointManifest& manifest = point.manifest;
  stream_state_ = manifest.stream_state;
  resumed_identity_ = manifest.identity;
  if (stream_ != nullptr) {  // a fit() goes back
    control_.overrides = {};
  }
  for (const auto& [key, value] : manifest.identity.values) {
    if (key.starts_with("stream.")) {
      active_.identity().values[key] = value;
    } else if (key == kUserTextKey) {
      user_state_.first = value;
    } else if (key == kUserChecksumKey) {
      World& world = active_.world();
      user_state_.second = broadcast_tensors(
          world, world.leads() ? by_name(point.reader->read_user_tensors()) : StateDict());
    } else if (key == kOverridesKey) {
      control_.overrides = decode_overrides(value);
    }
  }
  if (control_.overrides.groups.size() != active_.config().train.groups.size()) {
    control_.overrides.groups.clear();
  }
}

void CallerState::check_stream(BatchStream& stream) {
  const std::string id = active_.identity().values["stream.id"] = stream.id();
  const std::string length = active_.identity().values["stream.batches"] =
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
  if (!difference.empty() && active_.position().step_in_epoch > 0) {
    active_.identity().values["stream.id"] = saved_id;
    active_.identity().values["stream.batches"] = saved_length;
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

void CallerState::gather_positions() {
  ShardReader* shards = stream_ == nullptr ? nullptr : shard_reader_of(*stream_);
  // Before the first epoch begins, process 0 still has the restored ones.
  if (shards == nullptr || !shards->epoch_state || !shards->is_local()) {
    return;
  }
  World& world = active_.world();
  const RunPosition& position = active_.position();
  const std::vector<std::string> states = gather(
      world, world.leads() ? std::string() : stream_->state(position.epoch, position.step_in_epoch),
      kPatienceS);
  if (world.leads()) {
    shards->keep_positions(states);
  }
}

void CallerState::record(CheckpointManifest& manifest) {
  if (stream_ != nullptr) {
    stream_state_ = stream_->state(active_.position().epoch, active_.position().step_in_epoch);
  }
  manifest.stream_state = stream_state_;
  if (control_.user_text) {
    manifest.identity.values[kUserTextKey] = control_.user_text();
  }
  if (control_.overrides != StepOverrides()) {
    manifest.identity.values[kOverridesKey] = encode_overrides(control_.overrides);
  }
}

std::function<void()> CallerState::back_up() {
  std::function<void()> put_back = [] {};
  if (!active_.streamed()) {
    return put_back;
  }
  gather_positions();
  in_process_0(active_.world(), [&] {
    CheckpointManifest recorded;
    record(recorded);
    StateDict tensors = control_.user_tensors ? control_.user_tensors() : StateDict();
    for (auto& entry : tensors) {
      entry.second = entry.second.clone();
    }
    put_back = [this, tensors, text = recorded.identity.values[kUserTextKey],
                position = recorded.stream_state, overrides = control_.overrides] {
      offer_user_state(text, tensors);
      control_.overrides = overrides;
      stream_state_ = position;
      rewind_stream();
    };
  });
  return put_back;
}

void CallerState::rewind_stream() {
  if (stream_ != nullptr && active_.world().leads()) {
    resumed_identity_.reset();
    stream_->restore(stream_state_);
  }
}

// Reading the test data may draw from the generator that orders the next epoch, and a callback may
// change the learning rate. A run that resumes from this step repeats neither.
void CallerState::update_unsealed() {
  if (unsealed_.empty()) {
    return;
  }
  try {
    CheckpointManifest now;
    record(now);
    for (auto& [path, checkpoint] : unsealed_) {
      if (std::exchange(checkpoint.recorded, now) != now) {
        checkpoint.edit([&now](CheckpointManifest& manifest) {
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

}  // namespace millrace
