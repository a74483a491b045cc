// Predicts which schedules of a task are fast. A global model learns from other tasks, and a local
// one corrects it with this task's trials.
#pragma once

#include <optional>
#include <vector>

#include "millrace/methods/tune/boosted_trees.h"
#include "millrace/methods/tune/record.h"
#include "millrace/methods/tune/space.h"

namespace millrace::tune {

class ScheduleCostModel {
 public:
  // Of `history`, products teach products and convolutions teach convolutions, if they have at
  // least 500 trials. The space outlives the model.
  ScheduleCostModel(const ScheduleSpace& space, TreeObjective objective,
                    const std::vector<TuningRecord>& history = {});

  void fit(const std::vector<Trial>& trials);  // all of this task's so far; at least one
  bool can_predict() const { return global_ || local_; }
  // Higher is faster. `indices` is not empty.
  std::vector<float> scores(const std::vector<int64_t>& indices) const;

 private:
  void add_examples(const KernelTask& task, const std::vector<Trial>& trials,
                    TreeExamples& examples) const;
  std::vector<float> global_scores(const FeatureRows& rows) const;

  const ScheduleSpace& space_;
  TreeObjective objective_;
  std::optional<BoostedTrees> global_;
  float global_weight_ = 1;
  std::optional<BoostedTrees> local_;
};

}  // namespace millrace::tune
