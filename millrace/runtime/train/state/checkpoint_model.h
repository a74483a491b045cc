// Forward passes on the weights of a checkpoint, in one thread, without optimizer state or
// replicas. A model that is larger than a rank of its run is read a group of layers at a time, and
// each group runs on many microbatches before the next is read.
#pragma once

#include <functional>
#include <optional>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/data/dataset.h"
#include "millrace/data/stream.h"
#include "millrace/model/device.h"
#include "millrace/model/layer_groups.h"
#include "millrace/runtime/checkpoint/checkpoint.h"

namespace millrace {

// What a CheckpointModel may hold of weights: half of the plan's largest rank, and at least 64 MiB.
int64_t resident_weight_bytes(const Plan& plan);

class CheckpointModel {
 public:
  // `model` is from model_for(). It and the reader outlive this. Batches are cut as `plan` cuts
  // them.
  CheckpointModel(const Model& model, CheckpointReader& reader, Plan plan, at::Device device,
                  int64_t weight_budget);

  LossSums evaluate(const Dataset& dataset, int64_t batch);
  // The model's outputs for each microbatch of a stream without targets.
  std::vector<Tensors> predict(BatchStream& stream);
  // The same for one microbatch, which is not cut.
  Tensors outputs_of(const Batch& batch);
  const Model& model() const { return model_; }

 private:
  struct LoadedGroup {
    const Stage* stage;
    WeightViews weights;
    Tensors buffers;
  };
  using NextMicrobatch = std::function<std::optional<Batch>()>;

  LossSums run(const NextMicrobatch& next, std::vector<Tensors>* outputs);
  std::vector<Activations> next_window(const NextMicrobatch& next) const;
  const LoadedGroup& load(const Stage& stage);

  const Model& model_;
  CheckpointReader& reader_;
  Plan plan_;
  DeviceStream stream_;
  std::vector<int> last_users_;
  std::vector<std::vector<int>> groups_;
  std::vector<Stage> stages_;   // of each group
  int64_t boundary_bytes_ = 0;  // of one sample: the most that is alive between two groups
  std::optional<LoadedGroup> loaded_;
};

}  // namespace millrace
