#include "millrace/planning/sim/ties.h"

#include <algorithm>
#include <set>
#include <tuple>

#include "millrace/base/error.h"

namespace millrace {
namespace {

const PlanStage& stage_holding(const Plan& plan, const std::string& layer) {
  const auto found = std::ranges::find_if(plan.stages, [&layer](const PlanStage& stage) {
    return std::ranges::find(stage.layers, layer) != stage.layers.end();
  });
  MILLRACE_CHECK(found != plan.stages.end(), "no stage holds " + layer);
  return *found;
}

double tie_transfer_s(const Cluster& cluster, int from, int to, double bytes) {
  return from == to
             ? 0
             : cluster.latency_between(from, to) + bytes / cluster.bandwidth_between(from, to);
}

}  // namespace

Profile with_tied_copies(Profile profile, const std::vector<TiedWeight>& ties, const Plan& plan,
                         const Cluster& cluster) {
  std::set<std::tuple<const PlanStage*, std::string, std::string>> copies;
  for (const TiedWeight& tie : ties) {
    const PlanStage& owner_stage = stage_holding(plan, tie.owner);
    const PlanStage& stage = stage_holding(plan, tie.user);
    const auto owner = std::ranges::find(profile.layers, tie.owner, &LayerProfile::name);
    const auto user = std::ranges::find(profile.layers, tie.user, &LayerProfile::name);
    MILLRACE_CHECK(owner != profile.layers.end() && user != profile.layers.end(), tie.name);
    const auto bytes = static_cast<double>(tie.bytes);
    if (&stage == &owner_stage || !copies.emplace(&stage, tie.owner, tie.name).second) {
      const auto counted = static_cast<double>(user->parameter_bytes);
      user->update_s *= 1 - bytes / std::max({1.0, bytes, counted});
      user->parameter_bytes -= std::min(tie.bytes, user->parameter_bytes);
      continue;
    }
    const double transfer_s =
        tie_transfer_s(cluster, owner_stage.ranks.front(), stage.ranks.front(), bytes);
    user->update_s += transfer_s;
    owner->update_s += transfer_s;
  }
  return profile;
}

std::vector<int64_t> relayed_tie_bytes(const std::vector<TiedWeight>& ties, const Plan& plan) {
  std::vector<int64_t> bytes(plan.stages.size());
  std::set<std::tuple<int64_t, std::string, std::string>> copies;
  for (const TiedWeight& tie : ties) {
    const int64_t owner_stage = &stage_holding(plan, tie.owner) - plan.stages.data();
    const int64_t stage = &stage_holding(plan, tie.user) - plan.stages.data();
    if (stage != owner_stage && copies.emplace(stage, tie.owner, tie.name).second) {
      // Each step in flight has one message. The copy's stage also accumulates a gradient.
      const int64_t warm_up = plan.num_stages() - 1 - owner_stage;
      const int64_t steps = 1 + (warm_up + plan.microbatches - 1) / plan.microbatches;
      bytes[owner_stage] += steps * tie.bytes;
      bytes[stage] += (steps + 1) * tie.bytes;
    }
  }
  return bytes;
}

}  // namespace millrace
