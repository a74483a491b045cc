#include "millrace/checkpoint/resume.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <map>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/data/order.h"
#include "millrace/optim/optimizer.h"

namespace millrace {
namespace {

// More differences than these say nothing more.
constexpr std::size_t kMostDifferences = 12;

// "float32 [16, 4]" by tensor name.
using Forms = std::map<std::string, std::string>;

std::string form_of(const std::string& dtype, const std::vector<int64_t>& shape) {
  return fmt::format("{} [{}]", dtype, fmt::join(shape, ", "));
}

// What a checkpoint of this model holds.
Forms expected_tensors(const Model& model, const TrainConfig& config) {
  const OptimizerState state = optimizer_state(config);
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

class Differences {
 public:
  template <typename T>
  void compare(const std::string& what, const T& saved, const T& own) {
    if (saved != own) {
      list_.push_back(fmt::format("{} = {}, this run has {}", what, saved, own));
    }
  }

  void compare_tensors(const Forms& saved, const Forms& own) {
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
    std::vector<std::string> told(
        list_.begin(),
        list_.begin() + static_cast<std::ptrdiff_t>(std::min(list_.size(), kMostDifferences)));
    if (told.size() < list_.size()) {
      told.push_back(fmt::format("and {} more", list_.size() - told.size()));
    }
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format(
            "the checkpoint was made with {}; resume with the same settings, or start a new run",
            join(told, "; ")))
        .in_file(path);
  }

 private:
  std::vector<std::string> list_;
};

}  // namespace

void check_resume(const CheckpointManifest& checkpoint, const Model& model,
                  const TrainConfig& config, std::optional<int64_t> num_samples,
                  const std::string& path) {
  Differences differences;
  differences.compare("model", checkpoint.model, model.name);
  if (num_samples || checkpoint.step_in_epoch > 0) {
    differences.compare("batch", checkpoint.batch, config.batch);
  }
  differences.compare("seed", checkpoint.seed, config.seed);
  if (num_samples) {
    differences.compare("training samples", checkpoint.samples, *num_samples);
  }
  differences.compare("optimizer", checkpoint.optimizer, config.optimizer);
  Forms saved;
  for (const TensorEntry& tensor : checkpoint.tensors) {
    saved[tensor.name] = form_of(tensor.dtype, tensor.shape);
  }
  differences.compare_tensors(saved, expected_tensors(model, config));
  differences.refuse_any(path);
  if (!num_samples) {
    return;
  }

  const int64_t steps_per_epoch = SampleOrder(*num_samples, config.batch, 0).steps_per_epoch();
  if (checkpoint.epoch != checkpoint.step / steps_per_epoch ||
      checkpoint.step_in_epoch != checkpoint.step % steps_per_epoch) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format("global step {} with {} steps per epoch cannot be step {} of epoch {}; the "
                    "manifest is damaged, use another checkpoint",
                    checkpoint.step, steps_per_epoch, checkpoint.step_in_epoch, checkpoint.epoch))
        .in_file(path);
  }
}

}  // namespace millrace
