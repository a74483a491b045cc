// What `plan`, `simulate`, `replay` and `compare` do differently for graph networks.
#include <fmt/format.h>

#include <algorithm>
#include <array>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/graph_run.h"
#include "millrace/planning/config/command_hooks.h"

namespace millrace {
namespace {

std::optional<std::string> graph_profile_warning(const Profile& profile) {
  constexpr std::array kGraphKinds = {"gcn_conv", "sage_conv", "gat_conv", "gcnii_conv"};
  for (const LayerProfile& layer : profile.layers) {
    if (std::count(kGraphKinds.begin(), kGraphKinds.end(), layer.kind) > 0) {
      return "this is the profile of a graph network, whose plan and times depend on the graph; "
             "use `millrace train --dry-run`";
    }
  }
  return std::nullopt;
}

void check_graph_analysis(const Plan& plan, PlanAnalysis analysis, const std::string& file) {
  if (!graph_plan_of(plan).is_full_graph()) {
    return;
  }
  if (analysis == PlanAnalysis::kReplay) {
    throw Error(ErrorCode::kUnsupported,
                "full-graph runs cannot be replayed, because a trace does not name the peers of a "
                "halo exchange; `millrace report` shows their timeline and waits")
        .in_file(file);
  }
  throw Error(ErrorCode::kInvalidArgument,
              "this plan's times depend on the graph's partitions; use `millrace train --dry-run`")
      .in_file(file);
}

// The rows of a graph run are methods: by default its own, or all full-graph ones, whose steps are
// alike.
std::vector<std::string> compared_graph_methods(const std::string& list,
                                                const ParallelConfig& parallel) {
  if (list.empty() && !trains_full_graph(parallel)) {
    return {to_string(graph_method_of(parallel))};
  }
  std::vector<std::string> names;
  for (const std::string& part : split(list.empty() ? "partition,pipegcn,gnnpipe" : list, ',')) {
    if (!find_graph_method(names.emplace_back(trim(part)))) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("--schedules: a graph run compares the methods {}, found {}",
                              join(graph_method_names(), ", "), in_quotes(part)));
    }
  }
  return names;
}

// Another method than the run's own gets the same workers, and its default layout and options.
RunConfig with_graph_method(RunConfig config, const std::string& name) {
  ParallelConfig& parallel = config.parallel;
  parallel.auto_workers = false;  // or partition alone would get more
  if (const GraphMethod method = *find_graph_method(name); method != graph_method_of(parallel)) {
    set_graph_method(parallel, method);
    parallel.plan = ParallelConfig().plan;
    parallel.stages.reset();
    parallel.replicas.clear();
    parallel.microbatch_size.reset();
    parallel.microbatches = method == GraphMethod::kGnnPipe ? default_graph_chunks(parallel) : 1;
    set_graph_options(config, {});
  }
  return config;
}

std::vector<RunVariant> graph_variants(const RunConfig& config, const std::string& list) {
  std::vector<RunVariant> variants;
  if (graph_method_of(config.parallel) != GraphMethod::kNoGraph) {
    for (const std::string& name : compared_graph_methods(list, config.parallel)) {
      variants.push_back({name, with_graph_method(config, name)});
    }
  }
  return variants;
}

}  // namespace

extern const CommandHooks gnn_command_hooks = {.profile_warning = graph_profile_warning,
                                               .check_analysis = check_graph_analysis,
                                               .variants = graph_variants,
                                               .variants_help = "graph methods for a graph run"};

}  // namespace millrace
