// Proposes the next schedules to measure: simulated annealing on predicted scores, then a selection
// that trades score for diversity.
#pragma once

#include <functional>
#include <set>
#include <vector>

#include "millrace/methods/tune/space.h"

namespace millrace::tune {

struct ScoredSchedule {
  float score;
  int64_t index;
  auto operator<=>(const ScoredSchedule&) const = default;
};

using ScoreFunction = std::function<std::vector<float>(const std::vector<int64_t>& indices)>;

// Parallel Markov chains, which continue from one call to the next.
class Annealer {
 public:
  Annealer(const ScheduleSpace& space, const RandomKey& key);  // the space outlives it

  // The `count` best schedules that the chains meet outside `excluded`, best first.
  std::vector<ScoredSchedule> best(const ScoreFunction& score, std::size_t count,
                                   const std::set<int64_t>& excluded);

 private:
  const ScheduleSpace& space_;
  RandomStream random_;
  std::vector<int64_t> chains_;
};

// Greedily maximizes the sum of the scores plus the number of distinct knob values.
std::vector<int64_t> pick_diverse(const ScheduleSpace& space,
                                  std::vector<ScoredSchedule> candidates, std::size_t count);

}  // namespace millrace::tune
