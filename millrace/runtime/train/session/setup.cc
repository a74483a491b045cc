#include "millrace/runtime/train/session/setup.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <map>
#include <set>
#include <utility>

#include "millrace/base/error.h"

namespace millrace {

std::vector<std::vector<int>> stage_layers(const Plan& plan, const Model& model) {
  std::map<std::string, int> index;
  for (const std::string& name : model.layer_names()) {
    index.emplace(name, static_cast<int>(index.size()));
  }
  std::vector<std::vector<int>> stages;
  for (const PlanStage& stage : plan.stages) {
    std::vector<int> layers;
    for (const std::string& name : stage.layers) {
      const auto found = index.find(name);
      if (found == index.end()) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("the plan's layer \"{}\" is none of {}'s", name, model.name));
      }
      layers.push_back(found->second);
    }
    std::sort(layers.begin(), layers.end());
    stages.push_back(std::move(layers));
  }
  return stages;
}

std::vector<int> stages_of_layers(const Plan& plan, const Model& model) {
  const std::vector<std::vector<int>> stages = stage_layers(plan, model);
  std::vector<int> stage_of_layer(model.layers.size());
  for (std::size_t s = 0; s < stages.size(); ++s) {
    for (const int layer : stages[s]) {
      stage_of_layer[static_cast<std::size_t>(layer)] = static_cast<int>(s);
    }
  }
  return stage_of_layer;
}

std::vector<int> ranks_with_stages(const Plan& plan) {
  std::set<int> ranks;
  for (const PlanStage& stage : plan.stages) {
    ranks.insert(stage.ranks.begin(), stage.ranks.end());
  }
  return {ranks.begin(), ranks.end()};
}

SessionSetup session_setup(const Model& model, const Plan& plan, const RunConfig& config,
                           const DataSplits* data, const std::any& prepared) {
  return {.model = &model,
          .plan = plan,
          .policy = config.parallel.policy,
          .policy_options = config.parallel.policy_options,
          .train = config.train,
          .timeout_s = config.parallel.timeout_s,
          .follows_progress = config.parallel.timeout().follows_progress,
          .on_demand = config.parallel.deal == "on-demand",
          .balances_samples = config.parallel.balances_samples(),
          .data_mode = select_data_mode({plan, config, data, prepared})};
}

}  // namespace millrace
