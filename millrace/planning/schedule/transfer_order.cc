#include "millrace/planning/schedule/transfer_order.h"

#include <algorithm>
#include <cstdint>
#include <map>
#include <set>
#include <tuple>
#include <utility>

#include "millrace/planning/schedule/layerwise.h"

namespace millrace {
namespace {

class TransferRounds {
 public:
  explicit TransferRounds(const LoweredSchedule& lowered)
      : lowered_(lowered),
        layerwise_(layerwise_stages(lowered)),
        ranks_(lowered.ranks.size()),
        order_(ranks_.size()) {
    for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
      const ActionList& list = lowered.ranks[rank];
      for (std::size_t i = 0; i < list.size(); ++i) {
        if (is_receive(list[i].kind)) {
          ranks_[rank].unposted[{list[i].peer_stage, list[i].stage, list[i].first}] = i;
        }
      }
    }
  }

  TransferOrder play() {
    for (moments_ = {0}; !moments_.empty(); moments_.erase(now_)) {
      now_ = *moments_.begin();
      for (bool moved = true; moved;) {
        moved = advance_all() || post_round();
      }
    }
    for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
      if (ranks_[rank].next < lowered_.ranks[rank].size()) {
        return {};
      }
    }
    return std::move(order_);
  }

 private:
  struct Progress {
    std::size_t next = 0;
    int64_t busy_until = 0;
    bool awaits_replicas = false;
    // The indices of RECVs, by sending stage, receiving stage and microbatch.
    std::map<std::tuple<int, int, int64_t>, std::size_t> unposted{};
  };

  // Null if the rank is busy, waits for its replicas or is done.
  const Action* due(std::size_t rank) const {
    const Progress& own = ranks_[rank];
    const ActionList& list = lowered_.ranks[rank];
    const bool is_free = own.busy_until <= now_ && !own.awaits_replicas;
    return is_free && own.next < list.size() ? &list[own.next] : nullptr;
  }

  // NORM and STEP may wait for other ranks too, but they follow all of a rank's messages.
  bool is_collective(const Action& action) const {
    return is_compute(action.kind)
               ? std::ranges::binary_search(layerwise_, action.stage)
               : action.kind == ActionKind::kGather || action.kind == ActionKind::kReduce;
  }

  void execute(std::size_t rank) {
    Progress& own = ranks_[rank];
    const Action& action = lowered_.ranks[rank][own.next++];
    own.awaits_replicas = false;
    if (is_compute(action.kind)) {
      const int64_t slots = action.kind == ActionKind::kBackward ? 2 : 1;
      own.busy_until = now_ + slots * action.num_microbatches();
      moments_.insert(own.busy_until);
    }
  }

  void join_replicas(std::size_t rank, int stage) {
    ranks_[rank].awaits_replicas = true;
    const std::vector<int>& replicas = lowered_.stage_ranks[static_cast<std::size_t>(stage)];
    if (++arrivals_[stage] == replicas.size()) {
      arrivals_.erase(stage);
      for (const int replica : replicas) {
        execute(static_cast<std::size_t>(replica));
      }
    }
  }

  bool needs_round(std::size_t rank, const Action& action) const {
    return is_send(action.kind) ||
           (is_receive(action.kind) &&
            ranks_[rank].unposted.contains({action.peer_stage, action.stage, action.first}));
  }

  bool advance_all() {
    bool moved = false;
    for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
      for (const Action* action = due(rank); action != nullptr && !needs_round(rank, *action);
           action = due(rank)) {
        is_collective(*action) ? join_replicas(rank, action->stage) : execute(rank);
        moved = true;
      }
    }
    return moved;
  }

  bool post_round() {
    std::map<std::size_t, TransferGroup> groups;
    for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
      const Action* send = due(rank);
      if (send == nullptr || !is_send(send->kind)) {
        continue;
      }
      const auto peer = static_cast<std::size_t>(send->peer);
      auto& unposted = ranks_[peer].unposted;
      const auto receive = unposted.find({send->stage, send->peer_stage, send->first});
      if (receive != unposted.end()) {
        groups[rank].sends = true;
        groups[peer].receives.push_back(receive->second);
        unposted.erase(receive);
      }
    }
    for (auto& [rank, group] : groups) {
      group.position = ranks_[rank].next;
      if (group.sends) {
        execute(rank);
      }
      order_[rank].push_back(std::move(group));
    }
    return !groups.empty();
  }

  const LoweredSchedule& lowered_;
  const std::vector<int> layerwise_;
  std::vector<Progress> ranks_;
  TransferOrder order_;
  std::map<int, std::size_t> arrivals_;  // at each stage's next collective
  std::set<int64_t> moments_;            // now, and when running passes end
  int64_t now_ = 0;
};

}  // namespace

TransferOrder order_transfers(const LoweredSchedule& lowered) {
  if (lowered.num_stages == 1 || !lowered.flush || lowered.halo != HaloMode::kNothing ||
      !lowered.stage_parts.empty()) {
    return {};
  }
  return TransferRounds(lowered).play();
}

bool has_fixed_order(const Plan& plan, const Schedule& schedule) {
  // A bucket starts in the last backward pass, or at REDUCE on a replica without samples. Both are
  // safe only in equal pipelines with one stage per rank.
  const bool orders_buckets = schedule.num_ranks == schedule.num_stages * plan.max_replicas();
  return schedule.flush && plan.rule == "bsp" && plan.layer_splits.empty() &&
         !plan.has_mixed_degrees() && plan.method_options.object.empty() &&
         (plan.bucket_bytes == 0 || orders_buckets);
}

}  // namespace millrace
