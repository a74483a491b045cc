#include "millrace/core/plan.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>

#include "millrace/base/error.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

// "ranks 0-3, 8": runs of three and more are drawn together.
std::string describe_ranks(std::vector<int> ranks) {
  std::sort(ranks.begin(), ranks.end());
  std::vector<std::string> parts;
  for (std::size_t i = 0; i < ranks.size();) {
    std::size_t end = i + 1;
    while (end < ranks.size() && ranks[end] == ranks[end - 1] + 1) {
      ++end;
    }
    if (end - i >= 3) {
      parts.push_back(fmt::format("{}-{}", ranks[i], ranks[end - 1]));
    } else {
      end = i + 1;
      parts.push_back(fmt::format("{}", ranks[i]));
    }
    i = end;
  }
  return (ranks.size() == 1 ? "rank " : "ranks ") + join(parts, ", ");
}

// The plan's stages, of which consecutive ones on the same ranks count as one.
std::vector<PlanStage> joined_by_ranks(const Plan& plan) {
  std::vector<PlanStage> joined;
  for (const PlanStage& stage : plan.stages) {
    if (joined.empty() || joined.back().ranks != stage.ranks) {
      joined.push_back({.layers = {}, .ranks = stage.ranks});
    }
    std::vector<std::string>& layers = joined.back().layers;
    layers.insert(layers.end(), stage.layers.begin(), stage.layers.end());
  }
  return joined;
}

std::string describe_degrees(const Plan& plan) {
  if (is_context_parallel(plan.layer_splits, plan.split_parts)) {
    return fmt::format(", {} sequence parts", plan.split_parts);
  }
  if (!plan.has_mixed_degrees()) {
    return plan.split_parts > 1 ? fmt::format(", tensor-parallel degree {}", plan.split_parts) : "";
  }
  std::vector<std::string> degrees;
  for (const PlanStage& stage : plan.stages) {
    degrees.push_back(std::to_string(plan.parts_of(stage)));
  }
  return ", tensor-parallel degrees " + join(degrees, ", ");
}

}  // namespace

int Plan::num_used_ranks() const {
  std::set<int> used;
  for (const PlanStage& stage : stages) {
    used.insert(stage.ranks.begin(), stage.ranks.end());
  }
  return static_cast<int>(used.size());
}

int Plan::max_replicas() const {
  int most = 0;
  for (const PlanStage& stage : stages) {
    most = std::max(most, replicas_of(stage));
  }
  return most;
}

bool Plan::has_mixed_degrees() const {
  return std::ranges::any_of(
      stages, [this](const PlanStage& stage) { return parts_of(stage) != split_parts; });
}

const char* to_string(UpdateRule update) { return update == UpdateRule::kRound ? "round" : "step"; }

UpdateRule parse_update_rule(const std::string& text) {
  if (text == "round") {
    return UpdateRule::kRound;
  }
  if (text == "step") {
    return UpdateRule::kStep;
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("expected `round` (a stage updates when each of its replicas had a "
                          "minibatch) or `step` (all stages update together), found {}",
                          in_quotes(text)));
}

const char* to_string(Recompute recompute) {
  return recompute == Recompute::kNothing ? "none"
         : recompute == Recompute::kStage ? "stage"
                                          : "layer";
}

Recompute parse_recompute(const std::string& text) {
  for (const Recompute each : {Recompute::kNothing, Recompute::kStage, Recompute::kLayer}) {
    if (text == to_string(each)) {
      return each;
    }
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("expected `none`, `stage` (keep a stage's inputs only) or `layer` (keep "
                          "each layer's inputs only), found {}",
                          in_quotes(text)));
}

const char* to_string(Shard shard) {
  switch (shard) {
    case Shard::kNothing:
      return "none";
    case Shard::kZero1:
      return "zero-1";
    case Shard::kZero2:
      return "zero-2";
    case Shard::kZero3:
      break;
  }
  return "zero-3";
}

Shard parse_shard(const std::string& text) {
  for (const Shard each : {Shard::kNothing, Shard::kZero1, Shard::kZero2, Shard::kZero3}) {
    if (text == to_string(each)) {
      return each;
    }
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("expected `none`, `zero-1` (shard the optimizer state), `zero-2` (also "
                          "gradients) or `zero-3` (also weights), found {}",
                          in_quotes(text)));
}

std::vector<int> Plan::stages_of_rank(int rank) const {
  std::vector<int> held;
  for (std::size_t s = 0; s < stages.size(); ++s) {
    const auto& ranks = stages[s].ranks;
    if (std::find(ranks.begin(), ranks.end(), rank) != ranks.end()) {
      held.push_back(static_cast<int>(s));
    }
  }
  return held;
}

std::string describe(const Plan& plan) {
  std::vector<std::string> parts;
  const bool has_halos = plan.halo != HaloMode::kNothing;
  for (const PlanStage& stage : has_halos ? joined_by_ranks(plan) : plan.stages) {
    std::string layers = stage.layers.empty() ? "(no layers)" : stage.layers.front();
    if (stage.layers.size() > 1) {
      layers += ".." + stage.layers.back();
    }
    parts.push_back(layers + " -> " + describe_ranks(stage.ranks));
  }
  return join(parts, " | ") + describe_degrees(plan);
}

}  // namespace millrace
