#include "millrace/planning/sim/internal/parts.h"

#include "millrace/planning/sim/on_demand.h"

namespace millrace::internal {

Parts::Parts(const LoweredSchedule& lowered, int64_t num_steps)
    : num_parts_(num_steps * std::ssize(lowered.stage_ranks.at(0))),
      copy_of_rank_(lowered.ranks.size(), -1),
      own_(lowered.stage_ranks.at(0).size()) {
  check_on_demand(lowered);
  for (std::size_t rank = 0; rank < lowered.rank_stages.size(); ++rank) {
    if (!lowered.rank_stages[rank].empty()) {
      copy_of_rank_[rank] =
          lowered.replica_of(static_cast<int>(rank), lowered.rank_stages[rank].front());
    }
  }
}

std::optional<int64_t> Parts::step_of(int rank, int64_t turn) {
  std::vector<int64_t>& own = own_[static_cast<std::size_t>(copy_of(rank))];
  if (turn == std::ssize(own) && next_ < num_parts_) {
    own.push_back(next_++);
  }
  if (turn >= std::ssize(own)) {
    return std::nullopt;
  }
  return own[static_cast<std::size_t>(turn)] / std::ssize(own_);
}

}  // namespace millrace::internal
