// FlexFlow's planner: a degree of parallelism over samples, attributes (rows) and parameters
// (channels) and a run of devices for each operator, by a Markov chain over such strategies whose
// costs are simulated on the iteration's task graph.
//
// Source: "Beyond Data and Model Parallelism for Deep Neural Networks" (FlexFlow), SysML 2019.
// sim/soap has the cost model, and planner/flexflow the searches: one over stages and replicas, and
// one over the layer splits within a group. The cost is that of one iteration on its own:
// pipelining over minibatches, updates and memory are not counted.
#include "millrace/planner/flexflow/flexflow.h"

namespace millrace::builtin_planners {

Plan flexflow(const PlanRequest& request) {
  return internal::plan_by_flexflow(request, "flexflow", false);
}

}  // namespace millrace::builtin_planners
