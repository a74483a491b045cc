#include "millrace/planning/sim/step_range.h"

namespace millrace {

double simulate_slow_step_s(const Plan& plan, Profile profile, const Cluster& cluster,
                            int64_t batch, const PlanSimulation& run) {
  bool has_spread = false;
  const auto widen = [&has_spread](double& seconds, double spread_s) {
    seconds += 2 * spread_s;  // a spread is half of the interquartile range
    has_spread = has_spread || spread_s > 0;
  };
  for (LayerProfile& layer : profile.layers) {
    widen(layer.forward_s, layer.forward_spread_s);
    widen(layer.input_gradient_s, layer.input_gradient_spread_s);
    widen(layer.weight_gradient_s, layer.weight_gradient_spread_s);
  }
  return has_spread ? simulate_plan(plan, profile, cluster, batch, run).step_s : 0;
}

}  // namespace millrace
