// GraphPlan: the part of a Plan that says how a graph network is trained.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/core/plan.h"

namespace millrace {

enum class GraphMethod {
  kNoGraph,
  kPartition,  // blocking exchange of the partitions' boundary rows; exact
  kPipeGcn,    // boundary rows and their gradients are one step old
  kGnnPipe,    // layers across ranks, and chunks of nodes as microbatches
  kBgl,        // data parallelism on sampled neighbourhoods
};
const char* to_string(GraphMethod method);      // "none", "partition", "pipegcn", "gnnpipe", "bgl"
std::vector<std::string> graph_method_names();  // without "none"
std::optional<GraphMethod> find_graph_method(const std::string& name);  // one of those

// Which received rows PipeGCN replaces by their moving average.
enum class HaloSmoothing { kNothing, kFeatures, kGradients, kBoth };
const char* to_string(HaloSmoothing smoothing);  // "none", "features", "gradients", "both"

// The schedule of all full-graph methods.
inline constexpr const char* kGraphSchedule = "graph";

// Under a full-graph method, replica p of a stage holds partition p of the nodes, and runs its
// K = Plan::microbatches chunks as the microbatches p x K to p x K + K - 1 of a step.
struct GraphPlan {
  GraphMethod method = GraphMethod::kNoGraph;
  HaloSmoothing smoothing = HaloSmoothing::kNothing;
  double gamma = 0.95;         // the old value's weight in the moving average
  bool shuffle_chunks = true;  // every step runs the chunks in another order

  // Whether a step is one pass over all nodes.
  bool is_full_graph() const {
    return method != GraphMethod::kNoGraph && method != GraphMethod::kBgl;
  }
  // Whether a stage keeps an embedding store: every stage but the first begins with an aggregating
  // layer.
  bool is_halo_stage(int stage) const { return is_full_graph() && stage > 0; }
  // Whether halo rows are received after the step's passes, for the next step.
  bool delays_halo() const { return method == GraphMethod::kPipeGcn; }
  bool smooths_features() const {
    return smoothing == HaloSmoothing::kFeatures || smoothing == HaloSmoothing::kBoth;
  }
  bool smooths_gradients() const {
    return smoothing == HaloSmoothing::kGradients || smoothing == HaloSmoothing::kBoth;
  }
  bool operator==(const GraphPlan&) const = default;
};

// Reads smoothing, gamma and shuffle_chunks, which a plan and the [graph] table have in common.
void read_graph_options(Reader& reader, GraphPlan& plan);

// The plan's table `graph`, which it keeps in its `method_options`.
GraphPlan graph_plan_of(const Plan& plan);
void set_graph_plan(Plan& plan, const GraphPlan& graph);
void read_graph_plan(Reader& root, Plan& plan);

}  // namespace millrace
