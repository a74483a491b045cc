// Measures what an exchange rule costs by itself, for `millrace bench rule-overhead`: replicas that
// are threads of one process exchange given gradients through real Exchanges and compute nothing.
// One call at a time.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::bench {

inline constexpr int kCostReplicas = 4;
inline constexpr int64_t kCostWarmSteps = 4;  // a segment before the one that counts
inline constexpr int64_t kCostSteps = 20;     // every rule's default period divides it

// Of a rule, a replica and step; seconds are processor time.
struct RuleCosts {
  double own_s = 0;     // of all that follows, and of the rest
  double update_s = 0;  // in the optimizer
  double server_s = 0;
  double updates = 0;  // calls of the optimizer
  double passes = 0;   // over N elements, as the rule tells of them
  double moved = 0;    // elements sent, or that a reduction moves, by N
};

// The whole model as one stage, and what it is trained with.
struct RuleSubject {
  TrainConfig train;
  FlatLayout layout;
  std::vector<WeightMatrix> matrices;
  int64_t parameters = 0;
  std::vector<at::Tensor> gradients;  // whose turn goes round
  at::Tensor weights;
};

// One run. Throws what rules and their options refuse, and kTimeout.
RuleCosts measure_rule(const RuleSubject& subject, const std::string& rule, const Value& options);

}  // namespace millrace::bench
