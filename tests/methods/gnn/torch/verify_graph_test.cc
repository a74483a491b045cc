// The equalities that PipeGCN and GNNPipe promise, on small community graphs.
#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/verify/graph_oracle.h"
#include "millrace/runtime/train/session.h"
#include "millrace/tools/verify/comparison.h"
#include "millrace/tools/verify/internal/oracle_parts.h"
#include "millrace/tools/verify/recorded_run.h"
#include "millrace/tools/verify/verify.h"
#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

constexpr int kGraphLayers = 3;
constexpr int kGraphSteps = 6;
const std::vector<std::string> kGraphModels = {"gcn", "graphsage", "gat", "gcnii"};

// With the models' own dropout. A mean degree of 4 leaves some nodes isolated.
RunConfig small_graph_run(const std::string& model, GraphMethod method, int partitions) {
  RunConfig config;
  config.name = "verify";
  config.model.name = model;
  config.model.options.set("layers", Value::of(kGraphLayers));
  config.model.options.set("width", Value::of(model == "gat" ? 2 : 10));
  if (model == "gat") {
    config.model.options.set("heads", Value::of(9));  // more than one block of random bits
  }
  config.data.name = "communities";
  config.data.options.set("nodes", Value::of(200));
  config.data.options.set("classes", Value::of(3));
  config.data.options.set("degree", Value::of(4));
  config.data.options.set("features", Value::of(13));
  set_graph_method(config.parallel, method);
  config.parallel.workers = partitions;
  config.parallel.replicas = {partitions};
  config.train.epochs = kGraphSteps;
  config.train.momentum = 0.9;
  config.train.dtype = "float64";
  return config;
}

RunConfig small_gnnpipe_run(const std::string& model, int groups, int partitions, int chunks) {
  RunConfig config = small_graph_run(model, GraphMethod::kGnnPipe, partitions);
  config.parallel.workers = groups * partitions;
  config.parallel.stages = groups;
  config.parallel.microbatches = chunks;
  return config;
}

void expect_graph_run_verifies(const RunConfig& config, VerifyOptions options = {}) {
  options.steps = kGraphSteps;
  const VerifyResult result = verify(config, {.profile_s = 0.0}, options);
  EXPECT_TRUE(result.equal) << config.model.name << ": " << explain(result);
  EXPECT_EQ(result.steps, kGraphSteps);
  EXPECT_EQ(result.tolerance, options.as_configured ? 1e-4 : 1e-9);
}

// The loss and each stage's mean gradient, by step.
struct GraphHistory {
  std::vector<double> losses;
  std::vector<Tensors> gradients;

  explicit GraphHistory(const RunConfig& config) : gradients(kGraphSteps) {
    const ResolvedRun run = prepare(config, {.profile_s = 0.0});
    Session session(session_setup(run));
    internal::RecordedRun recorded;
    const Callback hooks{
        .on_step = [this](const StepEvent& event) { losses.push_back(event.loss_sum); }};
    session.train(*session.data_mode().source(*run.data().train), 0, kGraphSteps, hooks, &recorded);
    for (int s = 0; s < run.plan.num_stages(); ++s) {
      for (const internal::RecordedRun::OptimizerCall& call : recorded.calls(s, 0)) {
        gradients.at(call.step).push_back(call.mean_gradient);
      }
    }
  }

  double gradient_error(const GraphHistory& exact, int step) const {
    double error = 0;
    for (std::size_t s = 0; s < exact.gradients[step].size(); ++s) {
      error = std::max(
          error, internal::relative_difference(gradients[step].at(s), exact.gradients[step][s]));
    }
    return error;
  }
};

TEST(VerifyGraph, PartitionsEqualOneProcessOnTheWholeGraph) {
  for (const std::string& model : kGraphModels) {
    expect_graph_run_verifies(small_graph_run(model, GraphMethod::kPartition, 1),
                              {.check_backward = true});
    expect_graph_run_verifies(small_graph_run(model, GraphMethod::kPartition, 4));
  }
}

TEST(VerifyGraph, HoldsInFloat32AndWithAdamGroupsAndClipping) {
  RunConfig config = small_graph_run("graphsage", GraphMethod::kPipeGcn, 2);
  config.train.optimizer = "adam";
  config.train.momentum.reset();
  config.train.lr = 0.01;
  config.train.clip_norm = 0.1;
  config.train.groups.push_back({.parameters = {"conv1.*"}, .settings = {.weight_decay = 0.1}});
  expect_graph_run_verifies(config);
  config.train.dtype = "float32";
  expect_graph_run_verifies(config, {.as_configured = true});
}

TEST(VerifyGraph, FindsAFault) {
  const RunConfig config = small_graph_run("gcn", GraphMethod::kPartition, 2);
  EXPECT_FALSE(verify(config, {.profile_s = 0.0}, {.fault = Break::kScale}).equal);
}

TEST(VerifyGraph, PipeGcnEqualsADelayOfOneStep) {
  for (const std::string& model : kGraphModels) {
    expect_graph_run_verifies(small_graph_run(model, GraphMethod::kPipeGcn, 3));
  }
  for (const HaloSmoothing smoothing :
       {HaloSmoothing::kFeatures, HaloSmoothing::kGradients, HaloSmoothing::kBoth}) {
    SCOPED_TRACE(to_string(smoothing));
    RunConfig config = small_graph_run("graphsage", GraphMethod::kPipeGcn, 3);
    set_graph_options(config, {.smoothing = smoothing, .gamma = 0.7});
    expect_graph_run_verifies(config);
  }
}

// Each step makes the rows of one more exchange exact: L - 1 forwards, then L - 1 backwards.
TEST(VerifyGraph, PipeGcnBecomesExactWhileWeightsStandStill) {
  RunConfig config = small_graph_run("graphsage", GraphMethod::kPartition, 3);
  config.model.options.set("dropout", Value::of(0.0));
  config.train.groups.push_back({.parameters = {"*"}, .settings = {.lr = 0.0}});
  const GraphHistory exact(config);
  set_graph_method(config.parallel, GraphMethod::kPipeGcn);
  const GraphHistory delayed(config);
  for (int step = 0; step < kGraphSteps; ++step) {
    SCOPED_TRACE(step);
    const double loss_error =
        internal::relative_difference(delayed.losses.at(step), exact.losses.at(step));
    // The tolerance is for sums in another order.
    EXPECT_EQ(loss_error < 1e-14, step >= kGraphLayers - 1);
    EXPECT_EQ(delayed.gradient_error(exact, step) < 1e-13, step >= 2 * (kGraphLayers - 1));
  }
}

TEST(VerifyGraph, GnnPipeIsExactOnlyWithOneChunk) {
  const GraphHistory exact(small_graph_run("gcnii", GraphMethod::kPartition, 1));
  const GraphHistory one_chunk(small_gnnpipe_run("gcnii", 2, 1, 1));
  const GraphHistory four_chunks(small_gnnpipe_run("gcnii", 2, 1, 4));
  for (int step = 0; step < kGraphSteps; ++step) {
    EXPECT_LT(one_chunk.gradient_error(exact, step), 1e-12) << step;
    EXPECT_GT(four_chunks.gradient_error(exact, step), 1e-6) << step;
  }
  expect_graph_run_verifies(small_gnnpipe_run("gcnii", 2, 1, 1));
}

TEST(VerifyGraph, GnnPipeAndItsHybridReadTheHistoryOfLaterChunks) {
  for (const std::string& model : kGraphModels) {
    expect_graph_run_verifies(small_gnnpipe_run(model, 2, 1, 4));
    expect_graph_run_verifies(small_gnnpipe_run(model, 2, 2, 3));
  }
  RunConfig config = small_gnnpipe_run("gcnii", 3, 1, 4);
  set_graph_options(config, {.shuffle_chunks = false});
  expect_graph_run_verifies(config);
}

TEST(VerifyGraph, SampledMicrobatchesEqualOneBatch) {
  for (const std::string& model : kGraphModels) {
    RunConfig config = small_graph_run(model, GraphMethod::kBgl, 2);
    config.parallel.microbatches = 2;
    set_graph_options(config, {.fanouts = {3, 2}});
    config.train.batch = 18;
    expect_graph_run_verifies(config);
  }
}

TEST(GraphOracle, AListOfEdgesEqualsTheDenseMatrix) {
  for (const std::string& name : kGraphModels) {
    const Workload workload = load_workload(small_graph_run(name, GraphMethod::kGnnPipe, 1));
    const Model& model = workload.model;
    const gnn::Graph& graph = *gnn::graph_of(*workload.data.train);
    const gnn::Division division = gnn::divide(graph.neighbours, 1, 3, 1);
    const GraphPlan plan{.method = GraphMethod::kGnnPipe};
    GraphOracle dense(model, graph, plan, division, 1);
    GraphOracle listed(model, graph, plan, division, 1, /*dense_nodes=*/0);
    const Stage stage(model, 0, static_cast<int>(model.layers.size()));
    at::Tensor flat = stage.new_flat();
    stage.initialize(flat, 1);
    Tensors weights;
    internal::append_parameters(stage, flat, 1.0, weights);
    for (int step = 0; step < 2; ++step) {
      const at::Tensor found = internal::flat_of(stage, listed.step(weights).gradients);
      const at::Tensor expected = internal::flat_of(stage, dense.step(weights).gradients);
      EXPECT_LT(internal::relative_difference(found, expected), 1e-12) << name;
    }
  }
}

}  // namespace
}  // namespace millrace
