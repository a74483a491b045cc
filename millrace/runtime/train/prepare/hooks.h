// How a method takes part in preparing a run. Its method.def has PREPARATION(symbol), which names
// an `extern const PreparationHooks`. Hooks run for every run, in the order of methods.def, and do
// nothing unless the run uses their method. They must give the same result in all processes.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/run_config.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

class MicrobatchLoad;
class World;
struct ResolvedRun;

// The times of all layers at so many samples, or at a number near it.
using ProfileOf = std::function<Profile(int64_t samples)>;
// Profiles one microbatch of these training samples, and caches it under `key`. Collective.
using ProbeSamples =
    std::function<Profile(const std::vector<int64_t>& indices, const std::string& key)>;

struct MeasuredLoad {
  std::shared_ptr<const MicrobatchLoad> load{};  // null: the method does not apply
  ProfileOf profile_of{};                        // replaces the usual profile
};

// Replaces the planners where each step computes all rows of the data. Every member is required.
struct FullBatchPlanner {
  int64_t (*num_rows)(const Workload& workload);
  int64_t most_profiled_rows;
  // Fills in the run's profile, prepared_data, load and, unless it `keeps_plan`, plan. Collective.
  void (*plan)(ResolvedRun& run, World* world, const ProfileOf& profile_of, bool keeps_plan);
  std::string (*describe)(const ResolvedRun& run);  // whole lines, in place of that on the batch
  std::string (*describe_briefly)(const Plan& plan);
  const char* memory_remedy;
};

// Of a run whose samples depend on each other, so that the usual pipelines, boundary codecs and
// latency models do not apply.
struct PlanningMode {
  const char* name;        // for messages
  const char* model_kind;  // likewise, with its article
  Batch (*profiled_batch)(const RunConfig& config, const Workload& workload, int64_t samples);
  const FullBatchPlanner* full_batch = nullptr;  // null: the usual planners, with one stage
  // See release_unused_data(); optional.
  void (*release)(ResolvedRun& run, Workload& workload, const World& world) = nullptr;
};

// Every member is optional. The first three run in this order.
struct PreparationHooks {
  // Once for each model, whether it was built, read from a folder or passed in code.
  void (*adjust_model)(Model& model, const RunConfig& config) = nullptr;
  // Only where the registries have built both the model and the data.
  void (*adjust_data)(Workload& workload, const RunConfig& config) = nullptr;
  // Sets or checks the keys that follow from the model and the data. Must be idempotent.
  void (*adjust_config)(RunConfig& config, const Workload& workload) = nullptr;

  // Copies its settings into the `method_options` of a plan that the run considers.
  void (*adjust_plan)(Plan& plan, const RunConfig& config) = nullptr;
  // Whether the method computes on threads of its own, so that the ranks leave it the spare cores.
  bool (*has_own_threads)(const RunConfig& config) = nullptr;
  // What changes the layers' times, for the profile's cache key: empty, or beginning with a space.
  // TrainConfig::method_options is part of the key already.
  std::string (*profile_key)(const RunConfig& config, const Workload& workload) = nullptr;
  // For data whose microbatches differ in cost. Not called if a profile was given.
  MeasuredLoad (*measure_load)(const ResolvedRun& run, const ProbeSamples& probe) = nullptr;
  const PlanningMode* (*planning_mode)(const RunConfig& config) = nullptr;

  // The hooks of cached_schedules() and load_generated_kernels(), whose results may differ between
  // processes. See prepare/kernel_choice.h.
  KernelSchedules (*cached_schedules)(const Model& model, const std::string& cache_dir,
                                      const std::function<void(const std::string&)>& warn) =
      nullptr;
  int64_t (*load_kernels)(const Model& model, const std::string& cache_dir,
                          const std::function<void(const std::string&)>& warn) = nullptr;
};

const std::vector<PreparationHooks>& preparation_hooks();

// Gives the model the run's kernel and batch norm settings, and calls every adjust_model.
void set_up_model(Model& model, const RunConfig& config);
// Calls every adjust_data.
void set_up_data(Workload& workload, const RunConfig& config);
// Calls every adjust_config.
void settle_config(RunConfig& config, const Workload& workload);
// Calls every adjust_plan.
void add_method_options(Plan& plan, const RunConfig& config);

// Of a settled configuration; null if it has none.
const PlanningMode* find_planning_mode(const RunConfig& config);
const FullBatchPlanner* find_full_batch_planner(const RunConfig& config);
// For ProfileRequest::make_batch; empty without a planning mode. It refers to both arguments.
std::function<Batch(int64_t)> profiled_batch_maker(const RunConfig& config,
                                                   const Workload& workload);

// Frees the data that the run's session has copied. If there is any, no further session can be
// made of the run. `workload` is the run's, which only its owner may change.
void release_unused_data(ResolvedRun& run, Workload& workload, const World& world);

}  // namespace millrace
