// The graph passes of each target (passes.def), and the environment variables that debug them
// (CONTRIBUTING.md). Thread-safe.
#pragma once

#include <map>
#include <set>
#include <span>
#include <string>
#include <vector>

namespace millrace::internal {

enum class Target;  // see lowered_layer.h
struct LoweredLayer;

struct GraphPass {
  const char* name;
  bool (*applies)(const LoweredLayer& layer);
  void (*run)(LoweredLayer& layer);
  bool is_required = false;
};

struct PassList {
  const char* target_name;
  std::vector<GraphPass> passes{};
};

const std::map<Target, PassList>& pass_lists();

// The sets hold names of passes, or "all".
struct PassSwitches {
  std::set<std::string> disabled;  // MILLRACE_DISABLE_PASSES; "all" spares the required passes
  std::set<std::string> dumped;    // MILLRACE_DUMP_PASSES, where 1 means "all"
  bool verify = false;             // MILLRACE_VERIFY_PASSES
};

// Throws Error(kInvalidArgument) for an unknown pass, or a required one that is disabled. Names
// that begin with "convert." belong to the Python converter, which checks them.
PassSwitches read_pass_switches();

// Runs the passes on the layer and on the variants that they make, as the switches say. `title`
// names the layer in dumps, which go to stderr, and in the verifier's Error(kInternal).
void run_passes(std::span<const GraphPass> passes, LoweredLayer& layer, const std::string& title);

}  // namespace millrace::internal
