#include "millrace/runtime/train/state/checkpoint_model.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "millrace/base/heap.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/stage/team.h"
#include "millrace/runtime/train/forward_batches.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {
namespace {

// Of the inputs and activations that wait for the next group of layers.
constexpr int64_t kWaitingBytes = 32 << 20;

}  // namespace

int64_t resident_weight_bytes(const Plan& plan) {
  int64_t bytes = 64 << 20;
  for (const MemoryUse& rank : plan.memory) {
    bytes = std::max(bytes, rank.total() / 2);
  }
  return bytes;
}

CheckpointModel::CheckpointModel(const Model& model, CheckpointReader& reader, Plan plan,
                                 at::Device device, int64_t weight_budget)
    : model_(model),
      reader_(reader),
      plan_(std::move(plan)),
      stream_(device),
      last_users_(find_last_users(model)) {
  std::vector<int64_t> bytes;
  for (const LayerPtr& layer : model.layers) {
    bytes.push_back(weight_bytes(*layer, model.dtype()));
  }
  groups_ = group_layers(bytes, weight_budget);
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  for (const std::vector<int>& group : groups_) {
    stages_.emplace_back(model, group, StagePart{}, device);
    int64_t alive = 0;
    for (std::size_t l = 0; std::cmp_less_equal(l, group.back()); ++l) {
      for (const TensorSpec& output : outputs[l]) {
        alive += last_users_[l] > group.back() ? output.sample_bytes() : 0;
      }
    }
    boundary_bytes_ = std::max(boundary_bytes_, alive);
  }
}

LossSums CheckpointModel::evaluate(const Dataset& dataset, int64_t batch) {
  std::vector<int64_t> order(static_cast<std::size_t>(dataset.size()));
  std::iota(order.begin(), order.end(), 0);
  const DatasetFeed feed(dataset, std::move(order), forward_microbatch_size(model_, plan_, batch),
                         0, 1, model_.dtype(), &model_);
  int64_t next = 0;
  return run(
      [&] { return next < feed.num_steps() ? std::optional(feed.part(next++)) : std::nullopt; },
      nullptr);
}

std::vector<Tensors> CheckpointModel::predict(BatchStream& stream) {
  MicrobatchStream microbatches(stream, model_, plan_);
  std::vector<Tensors> outputs;
  run(
      [&]() -> std::optional<Batch> {
        const std::optional<StepInput> input = microbatches.next();
        if (!input) {
          return std::nullopt;
        }
        return microbatch_of(model_, input->batch, 0, input->batch.samples());
      },
      &outputs);
  return outputs;
}

Tensors CheckpointModel::outputs_of(const Batch& batch) {
  std::optional<Batch> left = batch;
  std::vector<Tensors> outputs;
  run([&left] { return std::exchange(left, std::nullopt); }, &outputs);
  return std::move(outputs.front());
}

LossSums CheckpointModel::run(const NextMicrobatch& next, std::vector<Tensors>* outputs) {
  LossSums sums;
  const auto run_group = [&](std::size_t g, std::vector<Activations>& window) {
    const Stage& stage = stages_[g];
    const LoadedGroup& group = load(stage);
    for (Activations& microbatch : window) {
      Stash stash;
      Tensors made = stage.forward({.training = false,
                                    .buffers = group.buffers,
                                    .method_data = microbatch.batch().method_data},
                                   microbatch.inputs_of(stage), group.weights,
                                   microbatch.batch().target, stash, sums);
      if (!stage.is_last()) {
        microbatch.add(stage, made);
      } else if (outputs != nullptr) {
        outputs->push_back(std::move(made));
      }
      microbatch.drop_used(groups_[g].back(), last_users_);
    }
  };
  const auto run_windows = [&] {
    for (auto window = next_window(next); !window.empty(); window = next_window(next)) {
      for (std::size_t g = 0; g < groups_.size(); ++g) {
        run_group(g, window);
      }
    }
  };
  run_ranks(
      {0}, [](const Error& /*cause*/) {}, [&](int /*rank*/) { stream_.run(run_windows); });
  return sums;
}

std::vector<Activations> CheckpointModel::next_window(const NextMicrobatch& next) const {
  std::vector<Activations> window;
  for (int64_t bytes = 0; bytes < kWaitingBytes && (window.empty() || groups_.size() > 1);) {
    std::optional<Batch> batch = next();
    if (!batch) {
      break;
    }
    bytes += boundary_bytes_ * batch->samples();
    for (const at::Tensor& input : batch->inputs()) {
      bytes += static_cast<int64_t>(input.nbytes());
    }
    window.emplace_back(std::move(*batch));
  }
  return window;
}

const CheckpointModel::LoadedGroup& CheckpointModel::load(const Stage& stage) {
  if (loaded_ && loaded_->stage == &stage) {
    return *loaded_;
  }
  const TransientMemory transient;
  if (loaded_) {
    loaded_->stage->store().release_constants();
  }
  loaded_.reset();
  release_mapped_memory();  // frozen weights of the previous group
  const at::Tensor flat = stage.new_flat();
  for (const ParameterSlot& slot : stage.slots()) {
    flat.narrow(0, slot.offset, slot.elements).copy_(reader_.read(slot.name).view({-1}));
  }
  LoadedGroup group{&stage, stage.views(flat), {}};
  for (const BufferSlot& slot : stage.buffer_slots()) {
    group.buffers.push_back(on_device(reader_.read(slot.name), stream_.device()));
  }
  return loaded_.emplace(std::move(group));
}

}  // namespace millrace
