// The engine's part for sharded stages: when the replicas' all-gathers and reduce-scatters end.
#include <algorithm>
#include <map>
#include <utility>

#include "millrace/planning/schedule/shard.h"
#include "millrace/planning/sim/internal/engine.h"

namespace millrace::internal {
namespace {

// How often an action all-gathers and reduce-scatters its whole stage.
struct ShardCollectives {
  int64_t gathers = 0;
  int64_t reductions = 0;
};

ShardCollectives collectives_of(const Action& action, Shard shard, bool layerwise,
                                const StageCost& cost) {
  const int64_t gathers = layerwise && shard == Shard::kZero3 ? action.num_microbatches() : 0;
  // Recomputing the whole stage is a forward pass of its own.
  const int64_t backward_gathers = cost.recomputes_stage ? 2 * gathers : gathers;
  switch (action.kind) {
    case ActionKind::kForward:
      return {gathers, 0};
    case ActionKind::kBackward:
      return {backward_gathers, layerwise ? action.num_microbatches() : 0};
    case ActionKind::kInputGradient:
      return {backward_gathers, 0};
    case ActionKind::kWeightGradient:
      return {0, layerwise ? 1 : 0};
    case ActionKind::kGather:
      return {layerwise && shard == Shard::kZero3 ? 0 : 1, 0};
    default:
      return {0, layerwise ? 0 : 1};
  }
}

// The messages of larger groups are too many to time one by one.
constexpr int kMaxTimedReplicas = 16;

// The time that the busiest link needs when each of these ranks sends `bytes` to every other, in
// `rounds` messages. Pairs within the innermost level share no link.
double all_to_all_s(const Cluster& cluster, const std::vector<int>& ranks, double bytes,
                    double rounds) {
  double slowest_s = 0;
  int devices = 1;  // in one component below the level
  for (const NetworkLevel& level : cluster.levels) {
    std::map<int, double> in_component;
    std::map<int, double> in_parent;
    for (const int rank : ranks) {
      ++in_component[rank / devices];
      ++in_parent[rank / devices / level.size];
    }
    for (const auto& [component, senders] : in_component) {
      const double pairs = senders * (in_parent[component / level.size] - senders);
      if (pairs > 0) {
        const double link_bytes = &level == &cluster.levels.front() ? bytes : pairs * bytes;
        slowest_s = std::max(slowest_s,
                             link_bytes / level.bandwidth_bytes_per_s + rounds * level.latency_s);
      }
    }
    devices *= level.size;
  }
  return slowest_s;
}

}  // namespace

// Half of an all-reduce, where the speed of these was measured; else nothing: messages then.
std::optional<double> Engine::shard_reduction_s(const std::vector<int>& ranks, double bytes) const {
  const NetworkLevel* level = &input_.cluster.level_between(ranks.front(), ranks[1]);
  for (const int rank : ranks) {
    if (rank != ranks.front()) {
      const NetworkLevel& other = input_.cluster.level_between(ranks.front(), rank);
      level = other.bandwidth_bytes_per_s < level->bandwidth_bytes_per_s ? &other : level;
    }
  }
  if (!input_.all_reduce_s && !level->all_reduce_bandwidth_bytes_per_s) {
    return std::nullopt;
  }
  return all_reduce_s(ranks, bytes) / 2;
}

// All-gathers and reduce-scatters go unit by unit, around a ring or between all pairs of replicas.
std::optional<Engine::ShardTraffic> Engine::exchange_shards(int rank) {
  const Action& action = next_action(rank).action;
  const StageCost& cost = input_.costs[action.stage];
  const ShardCollectives count =
      collectives_of(action, input_.lowered.shard, runs_[rank].layerwise, cost);
  if (count.gathers + count.reductions == 0) {
    return ShardTraffic{.end_s = states_[rank].clock_s};
  }
  const auto num_units = static_cast<double>(std::max<std::size_t>(cost.unit_bytes.size(), 1));
  const double rounds = static_cast<double>(count.gathers + count.reductions) * num_units;
  RankState& state = states_[rank];
  std::vector<ShardMeeting>& meetings = shard_meetings_[action.stage];
  std::vector<int> ranks = input_.lowered.stage_ranks[action.stage];
  std::sort(ranks.begin(), ranks.end());
  const int num_ranks = static_cast<int>(ranks.size());
  const auto own = std::find(ranks.begin(), ranks.end(), rank) - ranks.begin();
  const int64_t bytes = cost.parameter_bytes;
  const auto part_of = [&](int64_t member) {
    return bytes * (member + 1) / num_ranks - bytes * member / num_ranks;
  };
  std::size_t& done = state.num_shard_meetings[action.stage];
  if (done == meetings.size()) {
    meetings.push_back({0, 0, std::vector<double>(ranks.size(), 0.0)});
  }
  ShardMeeting& meeting = meetings[done];
  if (!state.shard_start_s) {
    state.shard_start_s = state.clock_s;
    ++meeting.num_asked;
    meeting.start_s = std::max(meeting.start_s, state.clock_s);
    const int machine = input_.cluster.levels.front().size;
    const bool is_ring =
        !input_.pairwise_shards && ranks.front() / machine != ranks.back() / machine;
    const bool times_messages =
        !is_ring && (num_ranks <= kMaxTimedReplicas || !input_.cluster.links.empty());
    for (std::size_t member = 0; times_messages && member < ranks.size(); ++member) {
      if (ranks[member] == rank) {
        continue;
      }
      const int64_t part =
          count.gathers * part_of(own) + count.reductions * part_of(static_cast<int64_t>(member));
      const double arrival_s =
          links_.carry(rank, ranks[member], state.clock_s, static_cast<double>(part)) +
          (rounds - 1) * input_.cluster.latency_between(rank, ranks[member]);
      meeting.parts_here_s[member] = std::max(meeting.parts_here_s[member], arrival_s);
    }
    if (meeting.num_asked == num_ranks) {
      const auto sent = static_cast<double>((count.gathers + count.reductions) * bytes);
      if (is_ring) {
        const double ring_s = rounds * all_reduce_s(ranks, sent / rounds) / 2;
        std::ranges::fill(meeting.parts_here_s,
                          links_.reduce(ranks, meeting.start_s, sent / 2, ring_s));
      } else if (!times_messages) {
        std::ranges::fill(
            meeting.parts_here_s,
            meeting.start_s + all_to_all_s(input_.cluster, ranks, sent / num_ranks, rounds));
      }
      for (const int other : ranks) {
        if (other != rank) {
          wake(other);
        }
      }
    }
  }
  if (meeting.num_asked < num_ranks) {
    state.is_blocked = true;
    return std::nullopt;
  }
  const double start_s = *std::exchange(state.shard_start_s, std::nullopt);
  ++done;
  const std::optional<double> reduction_s =
      shard_reduction_s(ranks, static_cast<double>(bytes) / num_units);
  const double end_s = reduction_s
                           ? meeting.start_s + rounds * *reduction_s
                           : std::max(start_s, meeting.parts_here_s[static_cast<std::size_t>(own)]);
  const int64_t sent =
      count.gathers * part_of(own) * (num_ranks - 1) + count.reductions * (bytes - part_of(own));
  return ShardTraffic{end_s, meeting.start_s - start_s, sent};
}

bool Engine::meet_shards(int rank) {
  const std::optional<ShardTraffic> traffic = exchange_shards(rank);
  if (traffic) {
    record(rank, states_[rank].clock_s, traffic->end_s + input_.cluster.action_overhead_s,
           traffic->wait_s, traffic->bytes);
  }
  return traffic.has_value();
}

void Engine::free(int rank) {
  const double start_s = states_[rank].clock_s;
  record(rank, start_s, start_s + input_.cluster.action_overhead_s, 0, 0);
}

}  // namespace millrace::internal
