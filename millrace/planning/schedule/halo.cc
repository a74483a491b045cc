#include "millrace/planning/schedule/halo.h"

#include <algorithm>

namespace millrace {
namespace {

ActionList with_halo_exchanges(const ActionList& list, const LoweredSchedule& lowered) {
  ActionList result;
  ActionList delayed;
  ActionList& receives = delays_halo_receives(lowered) ? delayed : result;
  for (const Action& action : list) {
    const auto halo = [&action](ActionKind kind) {
      return Action::of(kind, action.stage, action.first);
    };
    const bool exchanges = exchanges_halo(lowered, action.stage);
    if (exchanges && action.kind == ActionKind::kForward) {
      result.push_back(halo(ActionKind::kSendHaloForward));
      receives.push_back(halo(ActionKind::kReceiveHaloForward));
    }
    result.push_back(action);
    if (exchanges && action.kind == ActionKind::kBackward) {
      result.push_back(halo(ActionKind::kSendHaloBackward));
      receives.push_back(halo(ActionKind::kReceiveHaloBackward));
    }
  }
  const auto first_reduce = std::ranges::find(result, ActionKind::kReduce, &Action::kind);
  result.insert(first_reduce, delayed.begin(), delayed.end());
  return result;
}

}  // namespace

bool exchanges_halo(const LoweredSchedule& lowered, int stage) {
  return lowered.halo != HaloMode::kNothing && stage > 0 &&
         lowered.stage_ranks.at(static_cast<std::size_t>(stage)).size() > 1;
}

bool delays_halo_receives(const LoweredSchedule& lowered) {
  return lowered.halo == HaloMode::kDelayed && !lowered.policy.empty();
}

int64_t halo_peer_microbatch(const LoweredSchedule& lowered, int stage, int64_t microbatch,
                             int replica) {
  const int64_t per_step = lowered.microbatches_per_step;
  const int64_t replicas = std::ssize(lowered.stage_ranks.at(static_cast<std::size_t>(stage)));
  const int64_t chunks = std::max<int64_t>(1, per_step / replicas);
  return microbatch - microbatch % per_step + replica * chunks + microbatch % chunks;
}

void add_halo_exchanges(LoweredSchedule& lowered) {
  if (lowered.halo == HaloMode::kNothing) {
    return;
  }
  for (ActionList& list : lowered.ranks) {
    list = with_halo_exchanges(list, lowered);
  }
}

}  // namespace millrace
