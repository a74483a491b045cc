#include "millrace/planning/planner/memory/balance.h"

#include <algorithm>
#include <string_view>
#include <unordered_map>

#include "millrace/planning/planner/ranking.h"
#include "millrace/planning/sim/frozen_memory.h"

namespace millrace::internal {
namespace {

// What a layer's part of the stash is taken to be proportional to.
double activation_measure(const LayerProfile& layer, Recompute recompute) {
  return static_cast<double>(recompute == Recompute::kLayer ? layer.output_bytes
                                                            : layer.stash_bytes);
}

}  // namespace

Plan with_stage_ends(Plan plan, const StageEnds& ends, const Profile& profile) {
  int layer = 0;
  for (std::size_t stage = 0; stage < ends.size(); ++stage) {
    plan.stages[stage].layers.clear();
    for (; layer < ends[stage]; ++layer) {
      plan.stages[stage].layers.push_back(profile.layers[layer].name);
    }
  }
  return plan;
}

std::vector<Plan> neighbouring_cuts(const Plan& plan, const Profile& profile) {
  StageEnds ends;
  for (const PlanStage& stage : plan.stages) {
    ends.push_back((ends.empty() ? 0 : ends.back()) + static_cast<int>(stage.layers.size()));
  }
  std::vector<Plan> plans;
  for (std::size_t cut = 0; cut + 1 < ends.size(); ++cut) {
    for (const int shift : {-1, 1}) {
      StageEnds moved = ends;
      moved[cut] += shift;
      if (moved[cut] > (cut == 0 ? 0 : moved[cut - 1]) && moved[cut] < moved[cut + 1]) {
        plans.push_back(with_stage_ends(plan, moved, profile));
      }
    }
  }
  return plans;
}

StageBalance::StageBalance(const Plan& plan, const std::vector<MemoryUse>& memory,
                           const PlanRequest& request) {
  for (const LayerProfile& layer : request.profile.layers) {
    parameter_bytes_.push_back(parameter_bytes_.back() +
                               static_cast<double>(layer.parameter_bytes));
    frozen_bytes_.push_back(frozen_bytes_.back() + static_cast<double>(layer.frozen_bytes));
    activation_bytes_.push_back(activation_bytes_.back() +
                                activation_measure(layer, plan.recompute));
    compute_s_.push_back(compute_s_.back() + layer.compute_s());
  }
  for (const PlanStage& stage : plan.stages) {
    StageModel model{.relative_memory = kNoCut, .speed = kNoCut};
    for (const int rank : stage.ranks) {
      model.relative_memory =
          std::min(model.relative_memory, relative_memory(request.cluster, rank));
      model.speed = std::min(model.speed, request.cluster.speed_of(rank));
    }
    model.speed *= static_cast<double>(stage.ranks.size());
    stages_.push_back(model);
  }
  if (!memory.empty()) {
    calibrate(plan, memory, request);
  }
}

void StageBalance::calibrate(const Plan& plan, const std::vector<MemoryUse>& memory,
                             const PlanRequest& request) {
  const Profile tied = with_tied_copies(request.profile, request.run.ties, plan, request.cluster);
  std::unordered_map<std::string_view, std::size_t> index_of;
  for (const LayerProfile& layer : tied.layers) {
    index_of.emplace(layer.name, index_of.size());
  }
  for (std::size_t stage = 0; stage < stages_.size(); ++stage) {
    double parameters = 0;
    double shared = 0;  // tied weights that the profile counts again, but the stage holds once
    double frozen = 0;
    double activations = 0;
    for (const std::string& name : plan.stages[stage].layers) {
      const LayerProfile& layer = request.profile.layers[index_of.at(name)];
      parameters += static_cast<double>(layer.parameter_bytes);
      shared += static_cast<double>(layer.parameter_bytes -
                                    tied.layers[index_of.at(name)].parameter_bytes);
      frozen += static_cast<double>(layer.frozen_bytes);
      activations += activation_measure(layer, plan.recompute);
    }
    const MemoryUse& use = memory[stage];
    const auto state =
        static_cast<double>(use.weight_bytes + use.gradient_bytes + use.optimizer_bytes -
                            frozen_bytes_of_rank(plan.stages[stage], request.profile, request.run));
    StageModel& model = stages_[stage];
    model.per_frozen_byte =
        1 / static_cast<double>(frozen_weight_sharers(plan.stages[stage], request.run));
    model.per_parameter_byte =
        parameters > shared ? std::max(0.0, state) / (parameters - shared) : 0;
    model.per_activation_byte =
        activations > 0 ? static_cast<double>(use.stash_bytes) / activations : 0;
    model.fixed_bytes = static_cast<double>(use.total()) - model.per_parameter_byte * parameters -
                        model.per_frozen_byte * frozen - model.per_activation_byte * activations;
  }
  // A stage without parameters shows nothing of their cost, so it takes the largest of the others.
  const double largest =
      std::ranges::max(stages_, {}, &StageModel::per_parameter_byte).per_parameter_byte;
  for (StageModel& model : stages_) {
    model.per_parameter_byte = model.per_parameter_byte > 0 ? model.per_parameter_byte : largest;
  }
}

double StageBalance::stage_load(int stage, int first, int end) const {
  const StageModel& model = stages_[stage];
  return (model.per_parameter_byte * (parameter_bytes_[end] - parameter_bytes_[first]) +
          model.per_frozen_byte * (frozen_bytes_[end] - frozen_bytes_[first]) +
          model.per_activation_byte * (activation_bytes_[end] - activation_bytes_[first]) +
          model.fixed_bytes) /
         model.relative_memory;
}

double StageBalance::load(const StageEnds& ends) const {
  return largest_cost(
      ends, [this](int stage, int first, int end) { return stage_load(stage, first, end); });
}

StageEnds StageBalance::smallest() const {
  return minimax_cuts(
             static_cast<int>(stages_.size()), static_cast<int>(compute_s_.size()) - 1,
             [this](int stage, int first, int end) { return stage_load(stage, first, end); })
      .value();
}

std::optional<StageEnds> StageBalance::fastest(double max_load) const {
  return minimax_cuts(static_cast<int>(stages_.size()), static_cast<int>(compute_s_.size()) - 1,
                      [&](int stage, int first, int end) {
                        return stage_load(stage, first, end) > max_load
                                   ? kNoCut
                                   : (compute_s_[end] - compute_s_[first]) / stages_[stage].speed;
                      });
}

}  // namespace millrace::internal
