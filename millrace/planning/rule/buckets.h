// Bucketed all-reduce: gradients are summed over the replicas while the backward pass goes on.
// Layers are joined into buckets in the order in which they finish. `bsp` does this under a plan
// with bucket_bytes > 0, and `gradient-flow` at density 1.
//
// Source: Li et al., PyTorch Distributed: Experiences on Accelerating Data Parallel Training, VLDB
// 2020, section 3.2. Unlike there, buckets are ranges of the flat gradient, so nothing is copied,
// and a large layer is divided.
//
// A stage's last bucket starts as soon as its gradient is complete. On a rank with several stages,
// this is the eager gradient synchronization of BitPipe (Wu, Chen, Yu, 2024).
#pragma once

#include <cstdint>
#include <memory>
#include <string_view>

#include "millrace/planning/rule/message_plan.h"
#include "millrace/planning/rule/rule.h"

namespace millrace {

// Synchronous data parallelism that starts an all-reduce whenever `bucket_bytes` are ready. If it
// `divides`, no all-reduce is larger than that.
std::unique_ptr<Rule> bucketed_rule(int64_t bucket_bytes, bool divides);
// The same with these buckets, of which there is at least one.
std::unique_ptr<Rule> bucketed_rule(MessagePlan messages);

// Whether a plan's bucket_bytes changes what this rule does.
bool uses_buckets(std::string_view rule, int64_t bucket_bytes);

// Whether the optimizer may update a bucket while later ones are on the link: under a plan's
// bucket_bytes, and under a MessagePlan in the rule's options.
bool updates_by_bucket(std::string_view rule, const Value& options, int64_t bucket_bytes);

// The traits and an object of `rule` under a plan with this bucket_bytes.
RuleTraits planned_traits(const RuleEntry& rule, int64_t bucket_bytes);
std::unique_ptr<Rule> planned_rule(const RuleEntry& rule, const RuleConfig& config,
                                   int64_t bucket_bytes);

}  // namespace millrace
