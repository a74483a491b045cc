#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/methods/gnn/graph_layout.h"
#include "millrace/methods/gnn/torch/prepare/graph_config.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/prepare/core_choice.h"
#include "millrace/runtime/train/prepare/core_sharing.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;

// A step of the busy model has 1.6e9 operations, of which the training nodes have less than 1e9.
TEST(GraphCores, ALargeGraphWithoutALayoutGetsAPartitionPerWorker) {
  const auto choices = [](int width, const std::string& rest, const PrepareOptions& options) {
    ResolvedRun run;
    run.config = checked_document(
        parse_toml("[model]\nname = 'graphsage'\nwidth = " + std::to_string(width) +
                       "\n[data]\nname = 'communities'\nnodes = 400\ntrain_share = 0.5\n" + rest,
                   "run.toml"),
        WorkloadSource::kConfig);
    run.workload = std::make_shared<Workload>(load_workload(run.config));
    settle_graph_config(run.config, *run.workload);
    std::vector<std::pair<int, int>> divisions;
    for (const ResolvedRun& choice : internal::core_choices(run, options)) {
      const int workers = choice.config.parallel.workers;
      EXPECT_THAT(graph_layouts(choice.config.parallel, 3), ElementsAre(GraphLayout{1, workers}));
      divisions.emplace_back(workers, choice.threads);
    }
    return divisions;
  };
  const int cores = internal::cores_per_rank(nullptr, 1);
  Plan before;
  before.workers = cores;
  for (const char* rest : {"", "[parallel]\nworkers = 'auto'", "[parallel]\ngraph = 'auto'"}) {
    SCOPED_TRACE(rest);
    EXPECT_THAT(choices(8, rest, {}), ElementsAre(std::pair(1, 1)));
    const std::vector<std::pair<int, int>> open = choices(550, rest, {});
    EXPECT_EQ(open.front().first, std::min(cores, 16));
    EXPECT_EQ(open.back(), std::pair(1, cores));
    EXPECT_THAT(choices(550, rest, {.resumed = before}), ElementsAre(std::pair(cores, 1)));
  }
  EXPECT_THAT(choices(550, "[parallel]\ngraph = 'pipegcn'", {}), ElementsAre(std::pair(1, cores)));
}

}  // namespace

}  // namespace millrace
