#include "millrace/planning/sim/on_demand.h"

#include <fmt/format.h>

#include <algorithm>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/planning/sim/internal/run_list.h"

namespace millrace {
namespace {

// The microbatches of each of a stage's replicas.
std::vector<std::vector<int64_t>> blocks_of(const LoweredSchedule& lowered, int stage) {
  std::vector<std::vector<int64_t>> blocks;
  for (const int rank : lowered.stage_ranks.at(static_cast<std::size_t>(stage))) {
    blocks.push_back(
        internal::microbatches_of(lowered.ranks.at(static_cast<std::size_t>(rank)), stage));
  }
  return blocks;
}

bool makes_copies(const LoweredSchedule& lowered) {
  const std::vector<std::vector<int64_t>> blocks = blocks_of(lowered, 0);
  for (int stage = 1; stage < lowered.num_stages; ++stage) {
    if (blocks_of(lowered, stage) != blocks) {
      return false;
    }
  }
  for (std::size_t rank = 0; rank < lowered.rank_stages.size(); ++rank) {
    const std::vector<int>& stages = lowered.rank_stages[rank];
    const int number = static_cast<int>(rank);
    if (std::any_of(stages.begin(), stages.end(), [&](int stage) {
          return lowered.replica_of(number, stage) != lowered.replica_of(number, stages.front());
        })) {
      return false;
    }
  }
  return std::all_of(blocks.begin(), blocks.end(), [&blocks](const std::vector<int64_t>& block) {
    return block.size() == blocks.front().size();
  });
}

}  // namespace

void check_on_demand(const LoweredSchedule& lowered) {
  if (!lowered.flush || !makes_copies(lowered)) {
    throw Error(
        ErrorCode::kUnsupported,
        fmt::format(
            "deal = \"on-demand\" needs a schedule with a flush and the same number of replicas in "
            "every stage, each with its own microbatches; schedule {} with this plan does not meet "
            "that; set deal = \"fixed\", or use a plan of one stage",
            lowered.name))
        .at_key("parallel.deal");
  }
}

}  // namespace millrace
