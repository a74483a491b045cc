#include "millrace/runtime/checkpoint/resume.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <map>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/data/order.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/runtime/checkpoint/checkpoint.h"

namespace millrace {
namespace {

// More differences than these say nothing more.
constexpr std::size_t kMostDifferences = 12;

// "float32 [16, 4]" by tensor name.
using Forms = std::map<std::string, std::string>;

std::string form_of(const std::string& dtype, const std::vector<int64_t>& shape) {
  return fmt::format("{} [{}]", dtype, fmt::join(shape, ", "));
}

// The configured state, but with momentum only if the checkpoint has it: a run's steps can bring
// other settings than its configuration.
OptimizerState saved_state(const CheckpointManifest& checkpoint, TrainConfig config) {
  config.momentum.reset();
  for (ParameterGroup& group : config.groups) {
    group.settings.momentum.reset();
    group.settings.nesterov.reset();
  }
  config.nesterov.reset();
  OptimizerState state = optimizer_state(config);
  for (const std::string& name : state.omitted) {
    if (std::ranges::any_of(checkpoint.tensors, [&](const TensorEntry& entry) {
          return entry.name.ends_with("/" + name);
        })) {
      state.buffers.push_back(name);
    }
  }
  return state;
}

// What a checkpoint of this model holds.
Forms expected_tensors(const Model& model, const TrainConfig& config, const OptimizerState& state) {
  Forms forms;
  for (const auto& layer : model.layers) {
    for (const ParameterSpec& parameter : layer->parameters()) {
      const std::string name = layer->tensor_name(parameter.name);
      const std::string form = form_of(config.dtype, parameter.shape);
      forms[name] = form;
      for (const std::string& buffer : state.buffers) {
        forms[fmt::format("{}/{}", name, buffer)] = form;
      }
      if (state.counts_updates) {
        forms[name + "/updates"] = form_of("float64", {});
      }
    }
    for (const BufferSpec& buffer : layer->buffers()) {
      forms[layer->tensor_name(buffer.name)] = form_of(
          buffer.initial.defined() ? dtype_name(buffer.initial.scalar_type()) : config.dtype,
          buffer.shape);
    }
  }
  return forms;
}

std::string join_first(std::vector<std::string> parts, const char* separator) {
  if (parts.size() > kMostDifferences) {
    parts[kMostDifferences] = fmt::format("and {} more", parts.size() - kMostDifferences);
    parts.resize(kMostDifferences + 1);
  }
  return join(parts, separator);
}

// The numbered names that `other` does not have in the same place.
std::string differing_classes(const std::vector<std::string>& own,
                              const std::vector<std::string>& other) {
  std::vector<std::string> names;
  for (std::size_t i = 0; i < own.size(); ++i) {
    if (i >= other.size() || own[i] != other[i]) {
      names.push_back(fmt::format("{}: {}", i, in_quotes(own[i])));
    }
  }
  return fmt::format("[{}]", join_first(names, ", "));
}

std::string preprocessing_digest(const RunIdentity& identity) {
  const std::string& text = identity.values.at(kPreprocessingKey);
  return fmt::format("digest {:08x}", crc32_of(text.data(), text.size()));
}

// Whether the saved weights or the saved position mean something else after this changes.
bool prevents_resume(const std::string& key) {
  if (key.starts_with("model.")) {
    return key != "model.name" && key != "model.path" && key != "model.dropout" &&
           key != "model.loss" && !key.starts_with("model.focal_");
  }
  return key == "data.train";
}

class Differences {
 public:
  template <typename T>
  void compare(const std::string& what, const T& saved, const T& own) {
    if (saved != own) {
      list_.push_back(fmt::format("{} = {}, this run has {}", what, saved, own));
    }
  }

  void compare_tensors(const CheckpointManifest& checkpoint, const Forms& own) {
    Forms saved;
    for (const TensorEntry& tensor : checkpoint.tensors) {
      saved[tensor.name] = form_of(tensor.dtype, tensor.shape);
    }
    const std::string nothing = "nothing";
    for (const auto& [name, form] : own) {
      const auto found = saved.find(name);
      compare(name, found == saved.end() ? nothing : found->second, form);
    }
    for (const auto& [name, form] : saved) {
      if (own.count(name) == 0) {
        compare(name, form, nothing);
      }
    }
  }

  void refuse_any(const std::string& path) const {
    if (list_.empty()) {
      return;
    }
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format(
            "the checkpoint was made with {}; resume with the same settings, or start a new run",
            join_first(list_, "; ")))
        .in_file(path);
  }

 private:
  std::vector<std::string> list_;
};

}  // namespace

std::vector<IdentityDifference> compare_identities(const RunIdentity& before,
                                                   const RunIdentity& after) {
  std::map<std::string, IdentityDifference> all;
  for (const auto& [key, value] : before.values) {
    all[key] = {key, value, "unset"};
  }
  for (const auto& [key, value] : after.values) {
    all.try_emplace(key, IdentityDifference{key, "unset", ""}).first->second.after = value;
  }
  if (!before.values.contains("graph.operators")) {  // earlier versions did not record it
    all.erase("graph.operators");
  }
  all.erase(kPreprocessingKey);  // too long to show
  if (before.values.contains(kPreprocessingKey) && after.values.contains(kPreprocessingKey)) {
    all["data.preprocessing"] = {"data.preprocessing", preprocessing_digest(before),
                                 preprocessing_digest(after)};
  }
  std::vector<IdentityDifference> differences;
  if (before.classes != after.classes) {
    differences.push_back({"data.class_names", differing_classes(before.classes, after.classes),
                           differing_classes(after.classes, before.classes)});
  }
  for (auto& [key, difference] : all) {
    if (difference.before != difference.after) {
      differences.push_back(std::move(difference));
    }
  }
  return differences;
}

std::string describe(const std::vector<IdentityDifference>& differences) {
  std::vector<std::string> parts;
  for (const auto& [key, before, after] : differences) {
    parts.push_back(fmt::format("{} = {} (was {})", key, after, before));
  }
  return join_first(parts, ", ");
}

void check_tensors(const CheckpointManifest& checkpoint, const Model& model,
                   const TrainConfig& config, const std::string& path) {
  Differences differences;
  differences.compare_tensors(checkpoint,
                              expected_tensors(model, config, saved_state(checkpoint, config)));
  differences.refuse_any(path);
}

std::vector<IdentityDifference> check_resume(const CheckpointManifest& checkpoint,
                                             const Model& model, const TrainConfig& config,
                                             std::optional<int64_t> num_samples,
                                             const std::string& path, const RunIdentity& identity) {
  Differences differences;
  differences.compare("model", checkpoint.model, model.name);
  if (num_samples || checkpoint.step_in_epoch > 0) {
    differences.compare("batch", checkpoint.batch, config.batch);
    const auto saved = checkpoint.identity.values.find("train.drop_last");
    differences.compare("drop_last",
                        saved != checkpoint.identity.values.end() && saved->second == "true",
                        config.drop_last);
  }
  differences.compare("seed", checkpoint.seed, config.seed);
  if (num_samples) {
    differences.compare("training samples", checkpoint.samples, *num_samples);
  }
  differences.compare("optimizer", checkpoint.optimizer, config.optimizer);
  std::vector<IdentityDifference> changes;
  if (!checkpoint.identity.values.empty()) {
    changes = compare_identities(checkpoint.identity, identity);
  }
  // These are records of the saved run's history, or are compared when they are known. A data
  // option that it lacks came with a later release.
  std::erase_if(changes, [](const IdentityDifference& change) {
    return change.key.starts_with("run.") || change.key.starts_with("stream.") ||
           (change.key.starts_with("data.") && change.before == "unset");
  });
  const bool other_data = std::ranges::count(changes, "data.train", &IdentityDifference::key) > 0;
  for (const auto& [key, before, after] : changes) {
    // A key that one side lacks came or went with a release, or with how the run was started.
    // Only a quantized run has model.quantize.
    const bool known = (before != "unset" && after != "unset") || key == "model.quantize";
    // The rest of the epoch would repeat some nodes and leave out others.
    const bool reorders_epoch = key == "graph.ordering" && checkpoint.step_in_epoch > 0;
    // A caller with a stream may have changed them during the run, and compares them itself.
    const bool other_constants = key == "graph.frozen_weights" && num_samples.has_value();
    if (known && (prevents_resume(key) || reorders_epoch || other_constants ||
                  (other_data && key.starts_with("data.")))) {
      differences.compare(key, before, after);
    }
  }
  // With a data set, the configuration must not switch momentum on or off.
  const bool strict =
      num_samples && (checkpoint.identity.values.empty() ||
                      std::ranges::any_of(changes, [](const IdentityDifference& change) {
                        return change.key == "train.momentum" || change.key == "train.centered" ||
                               change.key.starts_with("train.groups");
                      }));
  differences.compare_tensors(
      checkpoint,
      expected_tensors(model, config,
                       strict ? optimizer_state(config) : saved_state(checkpoint, config)));
  differences.refuse_any(path);
  if (!num_samples) {
    return changes;
  }

  const int64_t steps_per_epoch =
      SampleOrder(*num_samples, config.batch, 0, config.drop_last).steps_per_epoch();
  if (checkpoint.epoch != checkpoint.step / steps_per_epoch ||
      checkpoint.step_in_epoch != checkpoint.step % steps_per_epoch) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format("global step {} with {} steps per epoch cannot be step {} of epoch {}; the "
                    "manifest is damaged, use another checkpoint",
                    checkpoint.step, steps_per_epoch, checkpoint.step_in_epoch, checkpoint.epoch))
        .in_file(path);
  }
  return changes;
}

}  // namespace millrace
