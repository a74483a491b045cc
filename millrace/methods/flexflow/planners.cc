// FlexFlow's planner: a degree of parallelism over samples, attributes (rows) and parameters
// (channels) and a run of devices for each operator, by a Markov chain over such strategies whose
// costs are simulated on the iteration's task graph.
//
// Source: "Beyond Data and Model Parallelism for Deep Neural Networks" (FlexFlow), SysML 2019.
// soap.h has the cost model. There are two searches: one over stages and replicas, and
// one over the layer splits within a group. The cost is that of one iteration on its own:
// pipelining over minibatches, updates and memory are not counted.
#include "millrace/methods/flexflow/flexflow.h"

namespace millrace::builtin_planners {

Plan flexflow(const PlanRequest& request) {
  return request.groups != nullptr ? internal::with_layer_splits(*request.groups, request)
                                   : internal::plan_by_flexflow(request, "flexflow", false);
}

// The parts of an operator may be on any different devices, as in section 4 of the paper. In this
// larger space, a search of the same length often finds less.
Plan flexflow_free(const PlanRequest& request) {
  return request.groups != nullptr ? internal::with_layer_splits(*request.groups, request)
                                   : internal::plan_by_flexflow(request, "flexflow-free", true);
}

}  // namespace millrace::builtin_planners
