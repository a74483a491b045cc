#include "millrace/runtime/train/internal/session_checks.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <map>
#include <set>
#include <string>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/split.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/runtime/train/session/setup.h"

namespace millrace::internal {
namespace {

// Without a flush, a tied weight travels with the forward passes and its gradient with the backward
// passes.
void check_relayed_ties(const Model& model, const std::vector<std::vector<int>>& stages,
                        const LoweredSchedule& lowered) {
  std::map<std::string, std::size_t> stage_of;
  for (std::size_t s = 0; s < stages.size(); ++s) {
    for (const int l : stages[s]) {
      stage_of[model.layers[l]->name()] = s;
    }
  }
  const bool splits_backward = std::ranges::any_of(lowered.ranks, [](const ActionList& actions) {
    return std::ranges::count(actions, ActionKind::kWeightGradient, &Action::kind) > 0;
  });
  for (const LayerPtr& layer : model.layers) {
    for (const BorrowedParameter& borrowed : layer->borrowed()) {
      const std::size_t owner = stage_of.at(borrowed.layer);
      const std::size_t user = stage_of.at(layer->name());
      if (owner > user || (owner < user && splits_backward)) {
        throw Error(
            ErrorCode::kUnsupported,
            fmt::format("layer \"{}\" uses a weight of layer \"{}\" in another stage, which "
                        "without a flush requires {}; use a schedule with a flush such as 1f1b",
                        layer->name(), borrowed.layer,
                        owner > user ? "that stage to come first" : "unsplit backward passes"))
            .at_key("parallel.schedule");
      }
    }
  }
}

}  // namespace

void check_backward_weights(const Model& model, const std::vector<std::vector<int>>& stages,
                            const LoweredSchedule& lowered) {
  if (!lowered.flush) {
    check_relayed_ties(model, stages, lowered);
  }
  // A mix is no version; the annotation names but one part of it.
  const bool mixes = find_policy(lowered.policy).stale_share != nullptr;
  std::vector<std::string> layers(stages.size());  // per stage, one that cannot
  for (std::size_t s = 0; s < stages.size(); ++s) {
    for (const int l : stages[s]) {
      const Layer& layer = *model.layers[static_cast<std::size_t>(l)];
      if (layer.needs_forward_weights()) {
        layers[s] = layer.name();
      }
    }
  }
  for (const ActionList& actions : lowered.ranks) {
    std::map<std::pair<int, int64_t>, int64_t> read;  // by stage and microbatch
    for (const Action& action : actions) {
      const bool forward = action.kind == ActionKind::kForward;
      if ((!forward && action.kind != ActionKind::kBackward &&
           action.kind != ActionKind::kInputGradient) ||
          layers[static_cast<std::size_t>(action.stage)].empty()) {
        continue;
      }
      for (int64_t m = action.first; m <= action.last; ++m) {
        if (forward) {
          read[{action.stage, m}] = action.version;
        } else if (mixes || read.at({action.stage, m}) != action.version) {
          throw Error(
              ErrorCode::kUnsupported,
              fmt::format("layer \"{}\" needs the weights of its forward (version {}) in its "
                          "backward, but this policy gives it version "
                          "{}; use policy stash, a schedule with a flush, or a native layer",
                          layers[static_cast<std::size_t>(action.stage)],
                          read.at({action.stage, m}), action.version))
              .at_stage(action.stage)
              .at_action(to_string(action));
        }
      }
    }
  }
}

void check_mixed_degrees(const Model& model, const Plan& plan) {
  if (!plan.has_mixed_degrees()) {
    return;
  }
  for (const std::vector<int>& layers : stage_layers(plan, model)) {
    if (const std::string tie = tie_across(model, layers); !tie.empty()) {
      throw Error(
          ErrorCode::kUnsupported,
          tie + "; put them in one stage, or give all stages the same tensor-parallel degree");
    }
  }
  std::map<std::string, int> degree_of;
  std::map<int, std::set<std::string>> sharded;  // by degree
  for (const PlanStage& stage : plan.stages) {
    const int degree = plan.parts_of(stage);
    if (!sharded.contains(degree)) {
      sharded[degree] = layers_with_sharded_output(model, degree);
    }
    for (const std::string& layer : stage.layers) {
      degree_of[layer] = degree;
    }
  }
  for (const ProfileEdge& edge : model.edges()) {
    const int from = degree_of.at(edge.from);
    const int to = degree_of.at(edge.to);
    if (from != to &&
        (sharded.at(from).contains(edge.from) || sharded.at(to).contains(edge.from))) {
      throw Error(ErrorCode::kUnsupported,
                  fmt::format("the tensor-parallel degree changes after layer \"{}\", whose output "
                              "is sharded; end the stage with its attention or feed-forward block",
                              edge.from));
    }
  }
}

RunLayout layout_of(const Model& model, const World* world, const Plan* plan) {
  RunLayout layout{.several_processes = world != nullptr && world->spans_processes()};
  const auto found = std::ranges::find_if(model.layers, &Layer::needs_forward_weights);
  if (found != model.layers.end()) {
    layout.wrapped_layer = (*found)->name();
  }
  if (model.converted != nullptr) {
    layout.whole_batch = model.converted->whole_batch;
  }
  if (plan != nullptr) {
    for (const std::vector<int>& layers : stage_layers(*plan, model)) {
      if (layout.tie_across_stages.empty()) {
        layout.tie_across_stages = tie_across(model, layers);
      }
    }
  }
  return layout;
}

}  // namespace millrace::internal
