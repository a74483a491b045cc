// What a run's configuration, model and plan cannot do together, and what is worth knowing of it.
// Used while a job is prepared; one thread. Refusals name their key.
#pragma once

#include <functional>
#include <string>

#include "millrace/train/prepare.h"

namespace millrace::internal {

using TellNote = std::function<void(const std::string&)>;

// Names of methods that run.toml gives and a registry must know.
void check_names(const RunConfig& config);

// Ranks that hold the parts of a replica of a stage: by the plan's file, or by run.toml.
int num_parts(const Job& job);
// What run.toml says of the ranks of one part.
ParallelConfig parallel_of_part(const Job& job);
// [parallel] split and split_parts beside plan file, model and other keys.
void check_split(const Job& job);
// Whether the other keys let a planner choose to split layers.
bool goes_with_split(const RunConfig& config);

void check_sharding(const RunConfig& config);
// Says when running statistics move, where that depends on the microbatches.
void check_batch_norm(const Job& job, const TellNote& note);

// Those of [rule], and where a rule makes the optimizer's step itself, its momentum and decay.
Value rule_options(const RunConfig& config);
// What the plan's rule cannot do with this plan.
void check_rule(const Job& job, bool spans_processes, const TellNote& note);

}  // namespace millrace::internal
