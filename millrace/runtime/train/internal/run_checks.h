// What a run's configuration, model and plan cannot do together, and what is worth knowing of it.
// Used while a job is prepared; one thread. Refusals name their key.
#pragma once

#include <functional>
#include <string>

#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

using TellNote = std::function<void(const std::string&)>;

// Names of methods that run.toml gives and a registry must know, and the policies' options.
void check_names(const RunConfig& config);

// Ranks that hold the parts of a replica of a stage: by the plan's file, or by run.toml.
int num_parts(const ResolvedRun& job);
// What run.toml says of the ranks of one part.
ParallelConfig parallel_of_part(const ResolvedRun& job);
// [parallel] split and split_parts beside plan file, model and other keys.
void check_split(const ResolvedRun& job);

// Why the samples cannot be assigned to microbatches by their sizes; empty if they can.
std::string why_not_sized(const ResolvedRun& job);
// Rejects assignment = "balanced" for such a run.
void check_assignment(const ResolvedRun& job);

// Rejects unknown custom operations in the plan's schedule, and adds a note on the others.
void note_operations(ResolvedRun& job);
// Says when running statistics move, where that depends on the microbatches.
void note_batch_norm(const ResolvedRun& job, const TellNote& note);

// Those of [rule], and where a rule makes the optimizer's step itself, its momentum and decay.
Value rule_options(const RunConfig& config);
// Once there is a plan: checks the rule's options for each stage's number of replicas and that all
// layers can train on the smallest microbatch, and notes what the rule changes.
void check_rule(const ResolvedRun& job, const TellNote& note);

}  // namespace millrace::internal
