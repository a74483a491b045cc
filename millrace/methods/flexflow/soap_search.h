// Markov chains over strategies, as FlexFlow searches: within a group, and over stages. Pure
// functions.
//
// Source: "Beyond Data and Model Parallelism for Deep Neural Networks" (FlexFlow), SysML 2019,
// section 6: a proposal gives one operator, drawn at random, another configuration; it is accepted
// with probability min(1, exp(beta (old cost - new cost))). Our own: beta is 200 over the start's
// cost; degrees are drawn first, then the devices, so that wide splits, of which there are few on
// runs of devices, are proposed as often as narrow ones; some proposals cover adjacent operators; a
// chain that is stuck takes a few random steps; and the chain over stages, whose proposals move a
// cut, change replicas, split a stage or join two.
#pragma once

#include <cstdint>

#include "millrace/methods/flexflow/soap_stages.h"
#include "millrace/methods/flexflow/task_graph.h"

namespace millrace::internal {

struct SearchLimits {
  int64_t proposals = 4000;
  // Four that are shifted count as one, about what they take. The last proposal may pass it.
  int64_t simulated_tasks = int64_t{1} << 62;
  uint64_t seed = 1;
  double beta = 200;            // over the start's cost
  bool free_placement = false;  // parts on any different devices, instead of a run of them
};

struct SearchResult {
  Strategy best;  // that was seen, the start included
  double best_s = 0;
  double start_s = 0;
  int64_t proposals = 0;
};

// Equal arguments give equal answers.
SearchResult search_strategies(const SoapProblem& problem, const Strategy& start,
                               const SearchLimits& limits);

// The same over stages; `best` is strategy_of(stages).
SearchResult search_stages(const SoapProblem& problem, const SoapStages& start,
                           const SearchLimits& limits);

}  // namespace millrace::internal
