// The experiments of the AutoTVM paper on one task: the model-based search against its baselines,
// the two objectives, and transfer from other tasks.
#pragma once

#include <string>
#include <vector>

#include "millrace/methods/tune/search.h"

namespace millrace::tune {

// Medians over the seeds. Speeds are shares of the fastest schedule that any search measured. A
// search that misses a share counts as one trial more than its budget.
struct SearchResult {
  std::string name;
  double share_reached = 0;
  double trials_to_90 = 0;
  double trials_to_95 = 0;
};

struct SearchComparison {
  // "random", "genetic", "regression", "rank" and, with enough history, "transfer".
  std::vector<SearchResult> searches{};
  // Between predicted and measured speeds of random schedules that the model was not fitted to.
  double rank_spearman = 0;
  double regression_spearman = 0;
  Trial best{};
  int64_t measured = 0;  // schedules
};

// Runs each search with seeds 1 to `seeds`. Every schedule is measured once, for all of them.
SearchComparison compare_searches(const ScheduleSpace& space, const ScheduleCost& cost,
                                  int64_t trials, int seeds,
                                  const std::vector<TuningRecord>& history);

// The rank correlation, with tied values at their mean rank; 0 if either list is constant.
double spearman(const std::vector<double>& first, const std::vector<double>& second);

}  // namespace millrace::tune
