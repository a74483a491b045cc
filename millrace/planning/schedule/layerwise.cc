#include "millrace/planning/schedule/layerwise.h"

#include <algorithm>
#include <cstdint>
#include <map>
#include <set>
#include <tuple>
#include <utility>

#include "millrace/planning/schedule/shard.h"

namespace millrace {
namespace {

std::vector<std::pair<ActionKind, int64_t>> pass_sequence(const ActionList& list) {
  std::vector<std::pair<ActionKind, int64_t>> passes;
  for (const Action& action : list) {
    if (is_compute(action.kind)) {
      passes.emplace_back(action.kind, action.num_microbatches());
    }
  }
  return passes;
}

bool has_matching_replicas(const LoweredSchedule& lowered, int stage) {
  const std::vector<int>& ranks = lowered.stage_ranks[static_cast<std::size_t>(stage)];
  const auto expected = pass_sequence(lowered.ranks[static_cast<std::size_t>(ranks.front())]);
  return std::ranges::all_of(ranks, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    return lowered.rank_stages[r].size() == 1 && pass_sequence(lowered.ranks[r]) == expected;
  });
}

// Walks through all lists, with every pass of the given stages as a barrier of their replicas.
class LockstepWalk {
 public:
  LockstepWalk(const LoweredSchedule& lowered, const std::vector<int>& stages)
      : lowered_(lowered), stages_(stages), ranks_(lowered.ranks.size()) {}

  bool completes() {
    for (bool moved = true; moved;) {
      moved = false;
      for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
        for (; !is_done(rank) && try_action(rank); ++ranks_[rank].next) {
          moved = true;
        }
      }
    }
    for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
      if (!is_done(rank)) {
        return false;
      }
    }
    return true;
  }

 private:
  struct Progress {
    std::size_t next = 0;
    std::map<int, int> barriers_passed{};  // by stage
    bool waits = false;                    // at a barrier
  };

  bool is_done(std::size_t rank) const { return ranks_[rank].next == lowered_.ranks[rank].size(); }

  bool try_action(std::size_t rank) {
    const Action& action = lowered_.ranks[rank][ranks_[rank].next];
    if (is_send(action.kind)) {
      sent_.emplace(action.stage, action.peer_stage, action.first);
      return true;
    }
    if (is_receive(action.kind)) {
      return sent_.contains({action.peer_stage, action.stage, action.first});
    }
    const bool is_barrier =
        is_compute(action.kind)
            ? std::ranges::binary_search(stages_, action.stage)
            : action.kind == ActionKind::kGather || action.kind == ActionKind::kReduce;
    return !is_barrier || try_barrier(ranks_[rank], action.stage);
  }

  bool try_barrier(Progress& progress, int stage) {
    int& passed = progress.barriers_passed[stage];
    std::size_t& arrivals = arrivals_[{stage, passed}];
    arrivals += progress.waits ? 0 : 1;
    progress.waits = arrivals < lowered_.stage_ranks[static_cast<std::size_t>(stage)].size();
    passed += progress.waits ? 0 : 1;
    return !progress.waits;
  }

  const LoweredSchedule& lowered_;
  const std::vector<int>& stages_;
  std::vector<Progress> ranks_;
  std::set<std::tuple<int, int, int64_t>> sent_;         // from stage, to stage, microbatch
  std::map<std::pair<int, int>, std::size_t> arrivals_;  // by stage and barrier
};

}  // namespace

std::vector<int> layerwise_stages(const LoweredSchedule& lowered) {
  std::vector<int> stages;
  for (int stage = 0; lowered.shard >= Shard::kZero2 && stage < lowered.num_stages; ++stage) {
    if (is_sharded(lowered, stage) && has_matching_replicas(lowered, stage)) {
      stages.push_back(stage);
    }
  }
  if (!stages.empty() && !LockstepWalk(lowered, stages).completes()) {
    stages.clear();
  }
  return stages;
}

}  // namespace millrace
