// Decides which kernel schedules a run uses: those of its plan, of the run that it resumes, or of
// the tuning cache (docs/tuning.md).
#pragma once

#include <functional>
#include <optional>
#include <string>

#include "millrace/runtime/train/prepare.h"

namespace millrace {

// Whether the model computes in float32 on the CPU, so that its plan records kernels.
bool records_kernels(const RunConfig& config, const Model& model);

// The name of the widest instruction set that the kernels use on this processor.
std::string own_instruction_set();

// What a new run takes from the cache; nothing if `cache_dir` is empty.
KernelSchedules cached_schedules(const RunConfig& config, const Model& model,
                                 const std::string& cache_dir,
                                 const std::function<void(const std::string&)>& warn);

// Loads the generated code that this user's cache holds for the model's schedules, and returns how
// many kernels that is. It compiles nothing.
int64_t load_generated_kernels(const Model& model, const std::string& cache_dir,
                               const std::function<void(const std::string&)>& warn);

// Collective: every process gets process 0's choice, and applies it to `model` and to the job's
// configuration. `job` has a plan only if one was given. Nothing unless records_kernels().
std::optional<KernelChoices> choose_kernels(ResolvedRun& job, Model& model,
                                            const PrepareOptions& options);

}  // namespace millrace
