#include "millrace/methods/gnn/torch/prepare/graph_planning.h"

#include <gmock/gmock.h>

#include <memory>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/gnn/graph_load.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/checkpoint/resume.h"
#include "millrace/runtime/train/state/identity.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

constexpr const char* kPlannedGraphRun = R"(
[model]
name = "gcnii"
layers = 4
width = 8
[data]
name = "communities"
nodes = 200
features = 6
[parallel]
workers = 2
)";

// Measures nothing: every layer takes a second per pass, on links of this speed.
ResolvedRun planned_graph_run(const std::vector<std::string>& settings, double bytes_per_s = 1e12) {
  Document document = parse_toml(kPlannedGraphRun, "run.toml");
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  const RunConfig config = checked_document(document, WorkloadSource::kConfig);
  auto workload = std::make_shared<Workload>(load_workload(config));
  Profile profile;
  profile.samples_per_microbatch = 200;
  for (const std::string& name : workload->model.layer_names()) {
    LayerProfile& layer = profile.layers.emplace_back();
    layer.name = name;
    layer.forward_s = 1;
    layer.input_gradient_s = 1;
  }
  make_chain(profile);
  Cluster cluster;
  NetworkLevel& level = cluster.levels.emplace_back();
  level.size = config.parallel.workers;
  level.bandwidth_bytes_per_s = bytes_per_s;
  return prepare(config, {.profile = profile, .cluster = cluster}, std::move(workload));
}

TEST(GraphPlanning, PartitionSendsEachHaloRowTwicePerAggregatingLayer) {
  const ResolvedRun run = planned_graph_run({});
  EXPECT_EQ(describe(run.plan), "projection..classifier -> ranks 0, 1");
  EXPECT_EQ(run.plan.num_stages(), 5);
  EXPECT_EQ(run.config.train.batch, run.data().train->size());

  const gnn::Adjacency& neighbours = gnn::graph_of(*run.data().train)->neighbours;
  std::set<gnn::Node> halo;  // of either partition
  for (gnn::Node node = 0; node < neighbours.num_rows(); ++node) {
    for (int64_t e = neighbours.offsets[node]; e < neighbours.offsets[node + 1]; ++e) {
      if (internal::division_of(run).part[node] !=
          internal::division_of(run).part[neighbours.columns[e]]) {
        halo.insert(node);
      }
    }
  }
  ASSERT_FALSE(halo.empty());
  EXPECT_EQ(graph_traffic(run.plan, internal::graph_load_of(run)),
            (GraphTraffic{.halo_bytes = std::ssize(halo) * 2 * 4 * 8 * 4}));
  EXPECT_THAT(describe(run), HasSubstr("replication factor"));
}

TEST(GraphPlanning, GcniiSendsItsFirstLayersOutputAcrossACutToo) {
  const ResolvedRun run = planned_graph_run({"parallel.graph=gnnpipe"});
  EXPECT_EQ(describe(run.plan), "projection..conv2 -> rank 0 | conv3..classifier -> rank 1");
  EXPECT_EQ(internal::division_of(run).num_chunks, 8);
  EXPECT_EQ(graph_traffic(run.plan, internal::graph_load_of(run)),
            (GraphTraffic{.boundary_bytes = int64_t{200} * 2 * 2 * 8 * 4}));
}

TEST(GraphPlanning, AutoKeepsTheGraphWholeOnASlowLink) {
  const ResolvedRun run = planned_graph_run({"parallel.graph=auto"}, 1);
  EXPECT_EQ(run.plan.max_replicas(), 1);
  EXPECT_EQ(internal::division_of(run).num_partitions, 1);
  ASSERT_EQ(run.alternatives.size(), 2U);
  EXPECT_EQ(run.alternatives[1].name, "2 partitions");
  EXPECT_GT(run.alternatives[1].predicted_s, run.predicted.step_s);
}

TEST(GraphPlanning, ThePlanRecordsItsThreads) {
  EXPECT_EQ(planned_graph_run({"parallel.threads=3"}).plan.threads, 3);
}

// Processes and resumed runs compare it.
TEST(GraphPlanning, TheIdentityHasTheOptionsOfTheMethod) {
  Document document = parse_toml(kPlannedGraphRun, "run.toml");
  apply_setting(document, "parallel.graph=bgl");
  const RunConfig config = checked_document(document, WorkloadSource::kConfig);
  RunConfig other = config;
  set_graph_options(other, {.ordering = "random"});
  const Workload workload = load_workload(config);
  EXPECT_EQ(
      describe(compare_identities(run_identity(config, workload), run_identity(other, workload))),
      "graph.ordering = random (was proximity)");
}

TEST(GraphPlanning, RejectsWhatModelAndGraphCannotGive) {
  const auto key_of_error = [](const std::vector<std::string>& settings) -> std::string {
    try {
      planned_graph_run(settings);
    } catch (const Error& error) {
      return error.key().value_or("");
    }
    return "accepted";
  };
  EXPECT_EQ(key_of_error({"parallel.graph=gnnpipe", "parallel.microbatches=201"}),
            "parallel.microbatches");
  EXPECT_EQ(key_of_error({"parallel.graph=gnnpipe", "parallel.workers=6", "parallel.stages=6"}),
            "parallel.stages");
}

}  // namespace
}  // namespace millrace
