#include "millrace/methods/gnn/graph_layout.h"

#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_options.h"

namespace millrace {
namespace {

using Layouts = std::vector<GraphLayout>;

TEST(GraphLayouts, UseAllWorkersUnlessKeysSayOtherwise) {
  ParallelConfig parallel;
  parallel.workers = 6;
  set_graph_method(parallel, GraphMethod::kPipeGcn);
  EXPECT_EQ(graph_layouts(parallel, 16), (Layouts{{1, 6}}));
  set_graph_method(parallel, GraphMethod::kGnnPipe);
  EXPECT_EQ(graph_layouts(parallel, 16), (Layouts{{6, 1}}));
  EXPECT_EQ(graph_layouts(parallel, 3), (Layouts{{3, 2}}));
  parallel.replicas = {3};
  EXPECT_EQ(graph_layouts(parallel, 16), (Layouts{{2, 3}}));
  parallel.replicas.clear();
  parallel.stages = 3;
  EXPECT_EQ(graph_layouts(parallel, 16), (Layouts{{3, 2}}));
  EXPECT_THROW(graph_layouts(parallel, 2), Error);
}

TEST(GraphLayouts, AutoOffersFewerPartitionsToo) {
  ParallelConfig parallel;
  parallel.workers = 6;
  set_graph_method(parallel, GraphMethod::kPartition);
  parallel.plan = "auto";
  EXPECT_EQ(graph_layouts(parallel, 3), (Layouts{{1, 1}, {1, 2}, {1, 4}, {1, 6}}));
}

TEST(GraphLayouts, GroupsAreBalancedByTimeAndThePlanReadsBack) {
  Profile profile;
  std::vector<std::vector<std::string>> stages;
  for (const double seconds : {6.0, 1.0, 2.0, 2.0, 3.0, 2.0}) {
    LayerProfile& layer = profile.layers.emplace_back();
    layer.name = "conv" + std::to_string(profile.layers.size());
    layer.forward_s = seconds;
    stages.push_back({layer.name});
  }
  make_chain(profile);
  RunConfig config;
  config.parallel.workers = 6;
  set_graph_method(config.parallel, GraphMethod::kGnnPipe);
  set_graph_options(config, {.shuffle_chunks = false});
  const Plan plan = graph_layout_plan(config, {3, 2}, stages, profile);
  EXPECT_EQ(describe(plan),
            "conv1 -> ranks 0, 1 | conv2..conv4 -> ranks 2, 3 | conv5..conv6 -> ranks 4, 5");
  EXPECT_EQ(plan.num_stages(), 6);
  EXPECT_FALSE(graph_plan_of(plan).shuffle_chunks);
  EXPECT_EQ(plan_from(Document{"plan.json", to_value(plan)}), plan);
}

}  // namespace
}  // namespace millrace
