// How a method limits or extends the builtin commands. Its method.def has COMMAND_HOOKS(symbol),
// which names an `extern const CommandHooks` outside the method's torch/. For a new command, see
// cli/method_command.h.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/core/cluster.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/run_config.h"
#include "millrace/core/trace.h"

namespace millrace {

// What a command does with a plan file, without the run's model and data.
enum class PlanAnalysis { kSimulation, kReplay };

// Another way to train the same model on the same data.
struct RunVariant {
  std::string name;
  RunConfig config;
};

// Every member is optional, and does nothing for runs that do not use its method.
struct CommandHooks {
  // Why plans from this profile alone cannot be trained or trusted.
  std::optional<std::string> (*profile_warning)(const Profile& profile) = nullptr;
  // Throws an Error in `file` if the analysis would be wrong for this plan.
  void (*check_analysis)(const Plan& plan, PlanAnalysis analysis,
                         const std::string& file) = nullptr;
  // What `millrace compare` runs in place of schedules. `list` is its --schedules.
  std::vector<RunVariant> (*variants)(const RunConfig& config, const std::string& list) = nullptr;
  const char* variants_help = "";
  // Estimates a measured step's time on machines without other load. Returns 0 or throws if it
  // cannot.
  double (*contention_free_step_s)(const Trace& measured, const std::string& rule,
                                   const Cluster* cluster) = nullptr;
};

// In the order of methods.def.
const std::vector<CommandHooks>& command_hooks();

// Each asks the methods in turn; the first answer counts.
std::optional<std::string> profile_warning(const Profile& profile);
void check_analysis(const Plan& plan, PlanAnalysis analysis, const std::string& file);
std::vector<RunVariant> run_variants(const RunConfig& config, const std::string& list);
// 0 if the trace does not allow the estimate.
double contention_free_step_s(const Trace& measured, const std::string& rule,
                              const Cluster* cluster);

}  // namespace millrace
