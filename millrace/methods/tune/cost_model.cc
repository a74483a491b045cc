#include "millrace/methods/tune/cost_model.h"

#include <algorithm>
#include <cmath>

#include "millrace/methods/tune/features.h"

namespace millrace::tune {
namespace {

constexpr std::size_t kMinHistoryTrials = 500;
constexpr std::size_t kMaxHistoryTrials = 4000;  // bounds the time to fit
constexpr float kGlobalHalfLife = 64;            // in trials
constexpr float kMinGlobalWeight = 0.05F;

// The tasks of the same kind, nearest in size first.
std::vector<const TuningRecord*> related_records(const KernelTask& task,
                                                 const std::vector<TuningRecord>& history) {
  std::vector<const TuningRecord*> related;
  for (const TuningRecord& record : history) {
    if (!record.trials.empty() &&
        (record.task.op == TunedOperator::kMatmul) == (task.op == TunedOperator::kMatmul)) {
      related.push_back(&record);
    }
  }
  const ProductExtents own = product_extents(task);
  std::ranges::stable_sort(related, {}, [&own](const TuningRecord* record) {
    const ProductExtents other = product_extents(record->task);
    return std::abs(std::log(other.rows / own.rows)) +
           std::abs(std::log(other.columns / own.columns)) +
           std::abs(std::log(other.depth / own.depth));
  });
  return related;
}

}  // namespace

ScheduleCostModel::ScheduleCostModel(const ScheduleSpace& space, TreeObjective objective,
                                     const std::vector<TuningRecord>& history)
    : space_(space), objective_(objective) {
  TreeExamples examples;
  for (const TuningRecord* record : related_records(space.task(), history)) {
    if (examples.rows.count < kMaxHistoryTrials) {
      add_examples(record->task, record->trials, examples);
    }
  }
  if (examples.rows.count >= kMinHistoryTrials) {
    global_.emplace(examples, objective);
  }
}

// The label is the speed relative to the task's best.
void ScheduleCostModel::add_examples(const KernelTask& task, const std::vector<Trial>& trials,
                                     TreeExamples& examples) const {
  const double best_s = std::ranges::min(trials, {}, &Trial::seconds).seconds;
  for (const Trial& trial : trials) {
    examples.rows.add(schedule_features(task, trial.knobs, space_.registers()));
    examples.labels.push_back(static_cast<float>(best_s / trial.seconds));
  }
  examples.groups.push_back(static_cast<unsigned>(trials.size()));
}

void ScheduleCostModel::fit(const std::vector<Trial>& trials) {
  global_weight_ = std::exp2(-static_cast<float>(trials.size()) / kGlobalHalfLife);
  if (global_weight_ < kMinGlobalWeight) {
    global_.reset();
  }
  TreeExamples examples;
  add_examples(space_.task(), trials, examples);
  examples.margins = global_scores(examples.rows);
  local_.emplace(examples, objective_);
}

std::vector<float> ScheduleCostModel::global_scores(const FeatureRows& rows) const {
  std::vector<float> result = global_ ? global_->predict(rows) : std::vector<float>(rows.count);
  for (float& score : result) {
    score *= global_weight_;
  }
  return result;
}

std::vector<float> ScheduleCostModel::scores(const std::vector<int64_t>& indices) const {
  FeatureRows rows;
  for (const int64_t index : indices) {
    rows.add(schedule_features(space_.task(), space_.at(index), space_.registers()));
  }
  std::vector<float> result = global_scores(rows);
  if (local_) {
    std::ranges::transform(result, local_->predict(rows), result.begin(), std::plus<>());
  }
  return result;
}

}  // namespace millrace::tune
