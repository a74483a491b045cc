#include "millrace/planning/planner/internal/chain_cuts.h"

#include <algorithm>
#include <utility>

namespace millrace::internal {
namespace {

// Cuts for which no cost(stage, first, end) exceeds the limit. A cost must not fall when the stage
// gains a layer, so the latest possible start of a stage is the only one to try.
std::optional<StageEnds> cuts_within(int num_stages, int num_layers, const StageCost& cost,
                                     double limit) {
  // starts[s][end]: where stage s - 1 starts if it ends there; -1 if it cannot.
  std::vector<std::vector<int>> starts(num_stages + 1, std::vector<int>(num_layers + 1, -1));
  starts[0][0] = 0;
  for (int stage = 0; stage < num_stages; ++stage) {
    int first = -1;
    for (int end = 1; end <= num_layers; ++end) {
      first = starts[stage][end - 1] >= 0 ? end - 1 : first;
      if (first >= 0 && cost(stage, first, end) <= limit) {
        starts[stage + 1][end] = first;
      }
    }
  }
  if (starts[num_stages][num_layers] < 0) {
    return std::nullopt;
  }
  StageEnds ends(num_stages, num_layers);
  for (int stage = num_stages - 1; stage > 0; --stage) {
    ends[stage - 1] = starts[stage + 1][ends[stage]];
  }
  return ends;
}

}  // namespace

double largest_cost(const StageEnds& ends, const StageCost& cost) {
  double largest = 0;
  for (int stage = 0; stage < std::ssize(ends); ++stage) {
    largest = std::max(largest, cost(stage, stage == 0 ? 0 : ends[stage - 1], ends[stage]));
  }
  return largest;
}

std::optional<StageEnds> minimax_cuts(int num_stages, int num_layers, const StageCost& cost) {
  std::optional<StageEnds> best =
      cuts_within(num_stages, num_layers, cost, std::numeric_limits<double>::max());
  for (double low = 0; best && low < largest_cost(*best, cost) * (1 - 1e-6);) {
    const double middle = (low + largest_cost(*best, cost)) / 2;
    if (std::optional<StageEnds> ends = cuts_within(num_stages, num_layers, cost, middle)) {
      best = std::move(ends);
    } else {
      low = middle;
    }
  }
  return best;
}

}  // namespace millrace::internal
