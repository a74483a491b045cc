// Searches a space for fast schedules. The model-based search is algorithm 1 of "Learning to
// Optimize Tensor Programs" (AutoTVM), NeurIPS 2018; the other two are its baselines.
//
// Each returns its trials in order: as many as asked for or as the space has, and none twice. Equal
// seeds and costs give equal trials.
#pragma once

#include <functional>
#include <vector>

#include "millrace/methods/tune/boosted_trees.h"
#include "millrace/methods/tune/record.h"
#include "millrace/methods/tune/space.h"

namespace millrace::tune {

using ScheduleCost = std::function<double(const KernelKnobs&)>;  // seconds

struct SearchBudget {
  int64_t trials = 0;
  uint64_t seed = 1;
};

std::vector<Trial> random_search(const ScheduleSpace& space, const ScheduleCost& cost,
                                 const SearchBudget& budget);
std::vector<Trial> genetic_search(const ScheduleSpace& space, const ScheduleCost& cost,
                                  const SearchBudget& budget);
std::vector<Trial> model_search(const ScheduleSpace& space, const ScheduleCost& cost,
                                const SearchBudget& budget,
                                const std::vector<TuningRecord>& history = {},
                                TreeObjective objective = TreeObjective::kRank);

}  // namespace millrace::tune
