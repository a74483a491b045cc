// What a graph network cannot be combined with.
#include "millrace/core/constraints.h"
#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"
#include "millrace/methods/gnn/graph_options.h"

namespace millrace {
namespace {

constexpr Feature kGraphNetwork = "a graph network";
constexpr Feature kFullGraph = "full-graph training";

constexpr Constraint kGraphConstraints[] = {
    {feature::kBoundaryCodec, kGraphNetwork, "parallel.boundary_codec",
     "its messages of node rows are not encoded", "set boundary_codec = \"none\""},
    {kGraphNetwork, feature::kMixedPrecision, "train.precision",
     "the aggregation kernels are float32 and float64", "set precision = \"full\""},
    {kGraphNetwork, feature::kGpu, "train.device", "the aggregation kernels run on the CPU",
     "set device = \"cpu\""},
    {kGraphNetwork, "out-of-core multiplication", "train.out_of_core",
     "graph layers do not multiply in tiles", "remove out_of_core"},
    {kGraphNetwork, feature::kTensorParallel, "parallel.split", "graph layers cannot be split",
     "set split = \"none\""},
    {kGraphNetwork, feature::kSharding, "parallel.shard",
     "its memory goes to the nodes' rows, which ZeRO does not divide",
     "set shard = \"none\", and use more workers"},
    {kGraphNetwork, feature::kLoadBalancing, "parallel.deal",
     "each replica works on the nodes of its own partition", "set deal = \"fixed\""},
    {kGraphNetwork, feature::kReplan, "parallel.replan",
     "the graph is partitioned once, before training", "set replan = \"never\""},
    {kGraphNetwork, feature::kPlanFile, "parallel.plan",
     "its stages follow from the model's aggregating layers",
     "remove plan, and set stages and replicas"},
    {kFullGraph, feature::kRuleOtherThanBsp, "parallel.rule",
     "the partitions compute parts of one gradient, so they need the same weights",
     "set rule = \"bsp\""},
    {kFullGraph, feature::kStateReplication, "parallel.graph",
     "survivors cannot take over a lost partition's embedding stores",
     "set chain_replication_steps and global_replication_steps to 0, and use max_restarts"},
};

Features graph_method_features(GraphMethod method) {
  Features features;
  if (method != GraphMethod::kNoGraph) {
    features[kGraphNetwork] = setting_text("graph", to_string(method));
  }
  if (GraphPlan{.method = method}.is_full_graph()) {
    features[kFullGraph] = features[kGraphNetwork];
  }
  return features;
}

}  // namespace

extern const MethodConstraints gnn_constraints = {
    .rows = kGraphConstraints,
    .of_config =
        [](const RunConfig& run) { return graph_method_features(graph_method_of(run.parallel)); },
    .of_plan = [](const Plan& plan) { return graph_method_features(graph_plan_of(plan).method); }};

}  // namespace millrace
