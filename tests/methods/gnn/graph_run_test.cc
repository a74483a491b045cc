#include "millrace/methods/gnn/graph_run.h"

#include <gtest/gtest.h>

#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/gnn/graph_options.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/config/parse.h"
#include "tests/planning/config/config_testing.h"

namespace millrace {

extern const MethodConstraints gnn_constraints;

namespace {

RunConfig graph_config_with(const std::vector<std::string>& settings) {
  Document document = parse_toml("[model]\nname = \"gcn\"\n[parallel]\nworkers = 4\n", "run.toml");
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  return checked_document(document, WorkloadSource::kCaller);
}

TEST(GraphRun, AGraphModelImpliesPartitionAndItsPapersRecipe) {
  const RunConfig config = graph_config_with({});
  EXPECT_EQ(graph_method_of(config.parallel), GraphMethod::kPartition);
  EXPECT_EQ(config.parallel.schedule, kGraphSchedule);
  EXPECT_EQ(config.train.optimizer, "adam");
  EXPECT_EQ(config.train.lr, 0.01);
  EXPECT_EQ(config.train.epochs, 200);
  EXPECT_EQ(config.train.eval_every_epochs, 0);
  EXPECT_EQ(config.train.checkpoint_every_epochs, 0);
  ASSERT_EQ(config.train.groups.size(), 1U);
  EXPECT_EQ(config.train.groups[0].settings.weight_decay, 5e-4);
}

TEST(GraphRun, GivenKeysReplaceTheRecipe) {
  const TrainConfig decay = graph_config_with({"train.weight_decay=0.1", "train.epochs=3"}).train;
  EXPECT_EQ(decay.weight_decay, 0.1);
  EXPECT_EQ(decay.epochs, 3);
  EXPECT_TRUE(decay.groups.empty());
  const TrainConfig sgd = graph_config_with({"train.optimizer=sgd"}).train;
  EXPECT_EQ(sgd.lr, TrainConfig().lr);
  EXPECT_TRUE(sgd.groups.empty());
  EXPECT_EQ(graph_config_with({"model.name=gat", "train.lr=0.5"}).train.weight_decay, 5e-4);
}

TEST(GraphRun, MethodsSetWhatTheyImply) {
  EXPECT_EQ(graph_config_with({"parallel.graph=auto"}).parallel.plan, "auto");
  EXPECT_EQ(graph_config_with({"parallel.graph=gnnpipe"}).parallel.microbatches, 16);
  EXPECT_EQ(
      graph_config_with({"parallel.graph=gnnpipe", "parallel.replicas=2"}).parallel.microbatches,
      8);
  const RunConfig sampled = graph_config_with({"parallel.graph=bgl", "train.batch=64"});
  EXPECT_EQ(sampled.parallel.plan, "data-parallel");
  EXPECT_EQ(sampled.train.eval_every_epochs, 1);
}

TEST(GraphRun, AStoredConfigurationReadsBack) {
  for (const std::vector<std::string>& settings : std::vector<std::vector<std::string>>{
           {},
           {"parallel.graph=auto"},
           {"parallel.graph=pipegcn", "graph.smoothing=both", "graph.gamma=0.5"},
           {"parallel.graph=gnnpipe", "parallel.stages=2", "graph.shuffle_chunks=false"},
           {"parallel.graph=bgl", "graph.fanouts=[3, 2]", "graph.ordering=random"}}) {
    const RunConfig config = graph_config_with(settings);
    EXPECT_EQ(checked_config(config, WorkloadSource::kCaller), config);
  }
}

TEST(GraphRun, OnlyPartitionLeavesTheWorkersOpen) {
  for (const std::vector<std::string>& settings :
       std::vector<std::vector<std::string>>{{"parallel.workers=auto"},
                                             {"parallel.workers=auto", "parallel.graph=partition"},
                                             {"parallel.workers=auto", "parallel.graph=auto"}}) {
    const RunConfig config = graph_config_with(settings);
    EXPECT_TRUE(has_open_layout(config.parallel));
    EXPECT_EQ(checked_config(config, WorkloadSource::kCaller), config);
  }
  EXPECT_FALSE(has_open_layout(graph_config_with({}).parallel));
  EXPECT_THROW(graph_config_with({"parallel.workers=auto", "parallel.graph=pipegcn"}), Error);
}

TEST(GraphRun, RejectsAKeyThatTheMethodDoesNotUseOrAValueOutOfRange) {
  const std::vector<std::pair<const char*, std::string>> cases = {
      {"partition", "train.batch=64"},
      {"partition", "parallel.microbatches=2"},
      {"partition", "parallel.stages=2"},
      {"partition", "parallel.replicas=[2, 2]"},
      {"partition", "parallel.schedule=gpipe"},
      {"partition", "parallel.bucket_bytes=1000"},
      {"partition", "parallel.rule=easgd"},
      {"partition", "graph.smoothing=both"},
      {"auto", "parallel.plan=one"},
      {"pipegcn", "graph.gamma=1"},
      {"pipegcn", "graph.smoothing=all"},
      {"pipegcn", "graph.gama=0.5"},
      {"gnnpipe", "parallel.chunks=2"},
      {"gnnpipe", "parallel.microbatch_size=2"},
      {"gnnpipe", "parallel.replicas=[1, 2]"},
      {"bgl", "parallel.stages=2"},
      {"bgl", "graph.fanouts=[0]"},
      {"bgl", "graph.cache_share=2"},
      {"bgl", "graph.host_cache_share=-1"},
      {"bgl", "graph.store=remote"},
      {"bgl", "graph.cache_policy=lru"},
      {"bgl", "graph.loader_threads=2"},
      {"bgl", "parallel.graph=metis"},
  };
  for (const auto& [method, setting] : cases) {
    SCOPED_TRACE(setting);
    try {
      graph_config_with({std::string("parallel.graph=") + method, setting});
      ADD_FAILURE() << "accepted under " << method;
    } catch (const Error& error) {
      EXPECT_EQ(error.key(), setting.substr(0, setting.find('='))) << error.what();
    }
  }
  EXPECT_THROW(graph_config_with({"model.name=mlp", "parallel.schedule=graph"}), Error);
  EXPECT_THROW(graph_config_with({"model.name=mlp", "graph.gamma=0.5"}), Error);
}

TEST(GraphRun, ItsKeysMatchTheParser) {
  expect_key_matches_parser(keys_with_prefix("parallel.graph").at(0), "model.name = 'gcn'");
  for (const RunKey& key : keys_with_prefix("graph.")) {
    const std::string method = key.text.substr(1, key.text.find("`:") - 1);  // "`bgl`: ..."
    expect_key_matches_parser(key, "parallel.graph = '" + method + "'");
  }
}

TEST(GraphRun, EveryConstraintRejectsItsPairAndNeitherHalf) {
  const std::vector<ConflictCase> cases = {
      {{"parallel.boundary_codec=fp16"},
       {"parallel.graph=partition"},
       {},
       "parallel.boundary_codec"},
      {{"parallel.graph=partition"}, {"train.precision=bf16"}, {}, "train.precision"},
      {{"parallel.graph=partition"}, {"train.device=cuda"}, {}, "train.device"},
      {{"parallel.graph=partition"}, {"train.out_of_core={}"}, {}, "train.out_of_core"},
      {{"parallel.graph=partition"}, {}, {.tensor_parallel = 2}, "parallel.split"},
      {{"parallel.graph=partition"}, {"parallel.shard=zero-1"}, {}, "parallel.shard"},
      {{"parallel.graph=partition"}, {"parallel.deal=on-demand"}, {}, "parallel.deal"},
      {{"parallel.graph=partition"}, {"parallel.replan=once"}, {}, "parallel.replan"},
      {{"parallel.graph=partition"}, {"parallel.plan=plan.json"}, {}, "parallel.plan"},
      {{"parallel.graph=partition"}, {"parallel.rule=easgd"}, {}, "parallel.rule"},
      {{"parallel.graph=partition"}, {"parallel.chain_replication_steps=5"}, {}, "parallel.graph"},
  };
  expect_conflicts(gnn_constraints.rows, cases);
}

}  // namespace
}  // namespace millrace
