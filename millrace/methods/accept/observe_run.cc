#include "millrace/methods/accept/observe_run.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <map>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/median.h"

namespace millrace {
std::vector<ObservedStage> measured_stages(const Plan& plan, const Trace& measured) {
  if (plan.split_parts > 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the run used tensor parallelism of degree {}, so it has no timings of "
                            "whole layers; observe a run without `split`",
                            plan.split_parts));
  }
  std::map<std::pair<int, ActionKind>, std::vector<double>> seconds;
  for (const RankTrace& rank : measured.ranks) {
    for (const TraceEvent& event : rank.events) {
      if (is_compute(event.action.kind) && event.action.num_microbatches() > 0) {
        seconds[{event.action.stage, event.action.kind}].push_back(
            (event.end_s - event.start_s - event.wait_s) /
            static_cast<double>(event.action.num_microbatches()));
      }
    }
  }
  std::vector<ObservedStage> stages;
  for (int s = 0; s < plan.num_stages(); ++s) {
    ObservedStage stage;
    stage.layers = plan.stages[static_cast<std::size_t>(s)].layers;
    stage.forward_s = median(seconds[{s, ActionKind::kForward}]);
    stage.backward_s = median(seconds[{s, ActionKind::kBackward}]);
    stage.input_gradient_s = median(seconds[{s, ActionKind::kInputGradient}]);
    stage.weight_gradient_s = median(seconds[{s, ActionKind::kWeightGradient}]);
    if (plan.recompute != Recompute::kNothing) {
      stage.backward_s = std::max(0.0, stage.backward_s - stage.forward_s);
      stage.input_gradient_s = std::max(0.0, stage.input_gradient_s - stage.forward_s);
    }
    stages.push_back(std::move(stage));
  }
  return stages;
}

int observe_stages(DeviceFit& fit, const Profile& predicted,
                   const std::vector<ObservedStage>& stages) {
  std::map<std::string, const LayerProfile*> by_name;
  for (const LayerProfile& layer : predicted.layers) {
    by_name[layer.name] = &layer;
  }
  int observed = 0;
  for (const ObservedStage& stage : stages) {
    std::array<std::vector<DeviceFit::Part>, kLayerPasses.size()> parts;
    for (const std::string& name : stage.layers) {
      const auto found = by_name.find(name);
      if (found == by_name.end()) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("a stage of the run holds layer {}, which the profile lacks; "
                                "observe a run of the same model",
                                name));
      }
      for (std::size_t p = 0; p < kLayerPasses.size(); ++p) {
        const double base_s = seconds_of(*found->second, kLayerPasses[p]);
        if (base_s > 0) {
          parts[p].push_back({found->second, kLayerPasses[p], base_s});
        }
      }
    }
    const auto observe = [&](const std::vector<DeviceFit::Part>& sum, double measured_s) {
      if (!sum.empty() && measured_s > 0) {
        fit.observe_sum(sum, predicted.samples_per_microbatch, measured_s);
        ++observed;
      }
    };
    observe(parts[0], stage.forward_s);
    observe(parts[1], stage.input_gradient_s);
    observe(parts[2], stage.weight_gradient_s);
    std::vector<DeviceFit::Part> both = std::move(parts[1]);
    both.insert(both.end(), parts[2].begin(), parts[2].end());
    observe(both, stage.backward_s);
  }
  return observed;
}

}  // namespace millrace
