#include "millrace/methods/gnn/graph_run.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <functional>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_options.h"

namespace millrace {
namespace {

// Adam's settings in a model's paper.
struct GraphRecipe {
  std::string_view model;
  int64_t epochs = 200;
  double lr = 0.01;
  double weight_decay = 0;
  std::string_view group{};  // parameters with a weight decay of their own
  double group_weight_decay = 0;
};

constexpr std::array<GraphRecipe, 4> kGraphRecipes = {{
    {.model = "gcn", .group = "conv1.*", .group_weight_decay = 5e-4},
    {.model = "graphsage"},
    {.model = "gat", .lr = 0.005, .weight_decay = 5e-4},
    {.model = "gcnii",
     .epochs = 1500,
     .weight_decay = 5e-4,
     .group = "conv*",
     .group_weight_decay = 0.01},
}};

GraphRecipe graph_recipe_of(std::string_view model) {
  const auto found = std::ranges::find(kGraphRecipes, model, &GraphRecipe::model);
  return found == kGraphRecipes.end() ? GraphRecipe{.model = ""} : *found;
}

void use_recipe_optimizer(const GraphRecipe& recipe, const Value& given, TrainConfig& train) {
  train.optimizer = "adam";
  train.lr = recipe.lr;
  if (given.find("weight_decay") != nullptr || given.find("groups") != nullptr) {
    return;
  }
  train.weight_decay = recipe.weight_decay;
  if (!recipe.group.empty()) {
    train.groups.push_back({.parameters = {std::string(recipe.group)},
                            .settings = {.weight_decay = recipe.group_weight_decay}});
  }
}

void reject_graph_key(bool is_wrong, const ParallelConfig& parallel, const char* key,
                      const char* text) {
  if (is_wrong) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("graph = \"{}\" {}", to_string(graph_method_of(parallel)), text))
        .at_key(fmt::format("parallel.{}", key));
  }
}

void check_keys_of_any_method(const ParallelConfig& parallel) {
  const ParallelConfig defaults;
  reject_graph_key(parallel.schedule != defaults.schedule && parallel.schedule != kGraphSchedule,
                   parallel, "schedule", "has its own schedule; remove this key");
  reject_graph_key(parallel.chunks.has_value(), parallel, "chunks",
                   "does not use this key; gnnpipe's chunks of nodes are set by microbatches");
  const std::array<std::string, 4> planners = {defaults.plan, "auto", "data-parallel", "one"};
  reject_graph_key(std::ranges::count(planners, parallel.plan) == 0 && !parallel.plan_is_file(),
                   parallel, "plan", "makes its own plan; remove this key, or set it to \"auto\"");
  reject_graph_key(
      graph_method_of(parallel) != GraphMethod::kGnnPipe && parallel.stages.value_or(1) > 1,
      parallel, "stages", "runs all layers on every worker; remove this key, or use gnnpipe");
  reject_graph_key(
      graph_method_of(parallel) != GraphMethod::kGnnPipe && parallel.replicas.size() > 1, parallel,
      "replicas", "runs all layers on every worker; give one number");
  reject_graph_key(
      std::ranges::adjacent_find(parallel.replicas, std::not_equal_to()) != parallel.replicas.end(),
      parallel, "replicas", "needs the same number of partitions in every stage; give one number");
}

void check_full_graph_keys(const ParallelConfig& parallel) {
  reject_graph_key(graph_method_of(parallel) != GraphMethod::kGnnPipe && parallel.microbatches > 1,
                   parallel, "microbatches",
                   "runs a partition as one microbatch; remove this key, or use gnnpipe");
  reject_graph_key(parallel.microbatch_size.has_value(), parallel, "microbatch_size",
                   "trains on the whole graph in every step; remove this key");
  reject_graph_key(parallel.bucket_bytes.value_or(0) > 0, parallel, "bucket_bytes",
                   "reduces gradients after the backward pass; remove this key");
}

}  // namespace

GraphMethod graph_method_of(const ParallelConfig& parallel, const std::string& model) {
  const bool is_graph_network = !graph_recipe_of(model).model.empty();
  return graph_method_of(parallel) == GraphMethod::kNoGraph && is_graph_network
             ? GraphMethod::kPartition
             : graph_method_of(parallel);
}

void set_graph_train_defaults(const std::string& model, GraphMethod method, const Value& given,
                              TrainConfig& train) {
  const GraphRecipe recipe = graph_recipe_of(model);
  const Value* optimizer = given.find("optimizer");
  if (!recipe.model.empty() && (optimizer == nullptr || optimizer->string == "adam")) {
    use_recipe_optimizer(recipe, given, train);
  }
  if (GraphPlan{.method = method}.is_full_graph()) {
    // An epoch is a single step, which is too short an interval for these.
    constexpr double kCheckpointIntervalS = 300;
    train.epochs = recipe.epochs;
    train.eval_every_epochs = 0;
    train.checkpoint_every_epochs = 0;
    train.checkpoint_every_s = kCheckpointIntervalS;
  }
}

int default_graph_chunks(const ParallelConfig& parallel) {
  constexpr int kChunksPerStage = 4;  // keeps the bubble below a fifth of a step
  const int partitions = parallel.replicas.empty() ? 1 : parallel.replicas.front();
  return kChunksPerStage * parallel.stages.value_or(std::max(1, parallel.workers / partitions));
}

void settle_graph_keys(ParallelConfig& parallel) {
  if (graph_method_of(parallel) == GraphMethod::kNoGraph) {
    if (parallel.schedule == kGraphSchedule) {
      throw Error(ErrorCode::kInvalidArgument,
                  "this schedule is for graph networks; choose another, or set [parallel] graph")
          .at_key("parallel.schedule");
    }
    return;
  }
  check_keys_of_any_method(parallel);
  parallel.free.clear();
  if (trains_full_graph(parallel)) {
    check_full_graph_keys(parallel);
    parallel.schedule = kGraphSchedule;
    return;
  }
  parallel.schedule = ParallelConfig().schedule;
  if (parallel.plan != "one" && !parallel.plan_is_file()) {
    parallel.plan = "data-parallel";
  }
}

}  // namespace millrace
