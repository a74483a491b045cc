#include "millrace/planning/config/command_hooks.h"

namespace millrace {

#define COMMAND_HOOKS(symbol) extern const CommandHooks symbol;
#include "millrace/methods/registered.def"
#undef COMMAND_HOOKS

const std::vector<CommandHooks>& command_hooks() {
  static const std::vector<CommandHooks> hooks = {
#define COMMAND_HOOKS(symbol) symbol,
#include "millrace/methods/registered.def"
#undef COMMAND_HOOKS
  };
  return hooks;
}

std::optional<std::string> profile_warning(const Profile& profile) {
  std::optional<std::string> warning;
  for (const CommandHooks& hooks : command_hooks()) {
    if (!warning && hooks.profile_warning != nullptr) {
      warning = hooks.profile_warning(profile);
    }
  }
  return warning;
}

void check_analysis(const Plan& plan, PlanAnalysis analysis, const std::string& file) {
  for (const CommandHooks& hooks : command_hooks()) {
    if (hooks.check_analysis != nullptr) {
      hooks.check_analysis(plan, analysis, file);
    }
  }
}

std::vector<RunVariant> run_variants(const RunConfig& config, const std::string& list) {
  std::vector<RunVariant> variants;
  for (const CommandHooks& hooks : command_hooks()) {
    if (variants.empty() && hooks.variants != nullptr) {
      variants = hooks.variants(config, list);
    }
  }
  return variants;
}

double contention_free_step_s(const Trace& measured, const std::string& rule,
                              const Cluster* cluster) {
  try {
    for (const CommandHooks& hooks : command_hooks()) {
      if (hooks.contention_free_step_s != nullptr) {
        return hooks.contention_free_step_s(measured, rule, cluster);
      }
    }
    return 0;
  } catch (const Error&) {  // no reason to fail a finished run
    return 0;
  }
}

}  // namespace millrace
