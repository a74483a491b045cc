#include "millrace/methods/flexflow/soap_stages.h"

#include <algorithm>

#include "millrace/planning/planner/internal/given_stages.h"

namespace millrace::internal {
namespace {

std::vector<int> devices_of(const Configuration& configuration, int num_devices) {
  std::vector<int> devices(num_parts(configuration.degrees));
  for (std::size_t part = 0; part < devices.size(); ++part) {
    devices[part] = configuration.device(static_cast<int>(part), num_devices);
  }
  return devices;
}

}  // namespace

Strategy strategy_of(const SoapProblem& problem, const SoapStages& stages) {
  Strategy strategy(problem.operators.size());
  int op = 0;
  int first = 0;
  for (std::size_t s = 0; s < stages.ends.size(); ++s) {
    for (; op < stages.ends[s]; ++op) {
      strategy[op] = {{stages.replicas[s], 1, 1}, first, {}};
    }
    first += stages.replicas[s];
  }
  return strategy;
}

std::optional<SoapStages> stages_of(const SoapProblem& problem, const Strategy& strategy) {
  SoapStages stages;
  std::vector<bool> taken(problem.num_devices, false);
  std::vector<int> before;
  for (std::size_t op = 0; op < strategy.size(); ++op) {
    const Degrees& degrees = strategy[op].degrees;
    if (degrees.samples != num_parts(degrees)) {
      return std::nullopt;
    }
    const std::vector<int> devices = devices_of(strategy[op], problem.num_devices);
    if (op > 0 && devices == before) {
      ++stages.ends.back();
      continue;
    }
    for (const int device : devices) {
      if (taken[device]) {
        return std::nullopt;
      }
      taken[device] = true;
    }
    stages.ends.push_back(static_cast<int>(op) + 1);
    stages.replicas.push_back(static_cast<int>(devices.size()));
    before = devices;
  }
  return stages;
}

std::optional<SoapStages> stages_of(const SoapProblem& problem, const Profile& profile,
                                    const Plan& plan) {
  SoapStages stages;
  std::size_t layer = 0;
  int op = 0;
  for (const PlanStage& stage : plan.stages) {
    for (const std::string& name : stage.layers) {
      if (profile.layers[layer++].name != name) {
        return std::nullopt;
      }
    }
    const bool last = &stage == &plan.stages.back();
    const int begin = op;
    while (op < static_cast<int>(problem.operators.size()) &&
           (last || problem.operators[op].layers.back() < static_cast<int>(layer))) {
      ++op;
    }
    if (op > begin) {
      stages.ends.push_back(op);
      stages.replicas.push_back(
          std::min(static_cast<int>(stage.ranks.size()), problem.most_samples));
    }
  }
  return stages;
}

Plan plan_of(const SoapProblem& problem, const Profile& profile, const SoapStages& stages) {
  std::vector<int> layer_ends;
  for (const int end : stages.ends) {
    layer_ends.push_back(problem.operators[end - 1].layers.back() + 1);
  }
  return plan_of_runs(profile, layer_ends, stages.replicas);
}

}  // namespace millrace::internal
