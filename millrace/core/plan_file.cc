// Reads and writes plan files.
#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <map>
#include <set>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/limits.h"
#include "millrace/core/options.h"
#include "millrace/core/plan.h"

namespace millrace {

#define PLAN_KEYS(symbol) void symbol(Reader& root, Plan& plan);
#include "millrace/methods/registered.def"
#undef PLAN_KEYS

namespace {

// The first stage that names each layer and rank.
struct Places {
  std::map<std::string, int> stage_of_layer;
  std::map<int64_t, int> stage_of_rank;
};

PlanStage stage_from(Reader& reader, int index, Places& places) {
  PlanStage stage;
  stage.layers = reader.texts("layers");
  if (stage.layers.empty()) {
    throw reader
        .error("layers", fmt::format("stage {} has no layers; give it some or leave it out", index))
        .at_stage(index);
  }
  for (const std::string& layer : stage.layers) {
    const auto [earlier, is_new] = places.stage_of_layer.emplace(layer, index);
    if (!is_new) {
      throw reader
          .error("layers", fmt::format("layer {} is listed twice: in stage {} and in stage {}",
                                       in_quotes(layer), earlier->second, index))
          .at_stage(index);
    }
  }
  const std::vector<int64_t> ranks = reader.integers("ranks");
  if (ranks.empty()) {
    throw reader.error("ranks", fmt::format("stage {} has no ranks; give it at least one", index))
        .at_stage(index);
  }
  std::set<int64_t> seen;
  for (const int64_t rank : ranks) {
    if (rank < 0 || rank >= kRankLimit) {
      throw reader
          .error("ranks", rank < 0
                              ? fmt::format("expected ranks from 0 up, found {}", rank)
                              : fmt::format("expected ranks below {}, found {}", kRankLimit, rank))
          .at_stage(index);
    }
    places.stage_of_rank.emplace(rank, index);
    if (!seen.insert(rank).second) {
      throw reader.error("ranks", fmt::format("rank {} is listed twice in stage {}", rank, index))
          .at_stage(index);
    }
    stage.ranks.push_back(static_cast<int>(rank));
  }
  if (reader.raw("split_parts") != nullptr) {
    stage.split_parts = static_cast<int>(bounded_count(reader, "split_parts", 1, kRankLimit, 1));
  }
  reader.finish();
  return stage;
}

// A rank of the plan is in a stage or said to be idle: one that is in neither was forgotten.
void check_idle_ranks(Reader& reader, const Plan& plan, const Places& places) {
  std::set<int64_t> idle;
  if (reader.raw("idle_ranks") != nullptr) {
    for (const int64_t rank : reader.integers("idle_ranks")) {
      if (rank < 0 || rank >= plan.workers) {
        throw reader.error("idle_ranks", fmt::format("expected ranks from 0 to {}, found {}",
                                                     plan.workers - 1, rank));
      }
      if (!idle.insert(rank).second) {
        throw reader.error("idle_ranks", fmt::format("rank {} is listed twice", rank));
      }
      if (const auto used = places.stage_of_rank.find(rank); used != places.stage_of_rank.end()) {
        throw reader.error("idle_ranks",
                           fmt::format("rank {} runs stage {}, so it is not idle; remove it from "
                                       "`idle_ranks` or from the stage",
                                       rank, used->second));
      }
    }
  }
  for (int64_t rank = 0; rank < plan.workers; ++rank) {
    if (places.stage_of_rank.count(rank) == 0 && idle.count(rank) == 0) {
      throw reader.error("stages",
                         fmt::format("rank {} of the {} workers is in no stage; give it to one, or "
                                     "list it in `idle_ranks`",
                                     rank, plan.workers));
    }
  }
}

std::vector<int64_t> idle_ranks(const Plan& plan) {
  std::set<int64_t> idle;
  for (int rank = 0; rank < plan.workers; ++rank) {
    idle.insert(idle.end(), rank);
  }
  for (const PlanStage& stage : plan.stages) {
    for (const int rank : stage.ranks) {
      idle.erase(rank);
    }
  }
  return {idle.begin(), idle.end()};
}

constexpr std::pair<const char*, int64_t MemoryUse::*> kOptionalMemoryParts[] = {
    {"checkpoint_bytes", &MemoryUse::checkpoint_bytes},
    {"temporary_bytes", &MemoryUse::temporary_bytes},
    {"process_bytes", &MemoryUse::process_bytes}};

MemoryUse memory_from(Reader& reader) {
  constexpr int64_t kMaxBytes = int64_t{1} << 60;  // so that total() fits
  MemoryUse memory;
  memory.weight_bytes = bounded_count(reader, "weight_bytes", 0, kMaxBytes);
  memory.gradient_bytes = bounded_count(reader, "gradient_bytes", 0, kMaxBytes);
  memory.optimizer_bytes = bounded_count(reader, "optimizer_bytes", 0, kMaxBytes);
  memory.stash_bytes = bounded_count(reader, "stash_bytes", 0, kMaxBytes);
  memory.border_bytes = bounded_count(reader, "border_bytes", 0, kMaxBytes);
  memory.workspace_bytes = bounded_count(reader, "workspace_bytes", 0, kMaxBytes);
  for (const auto& [key, field] : kOptionalMemoryParts) {
    memory.*field = bounded_count(reader, key, 0, kMaxBytes, 0);
  }
  reader.finish();
  return memory;
}

void read_layer_splits(Reader& reader, Plan& plan) {
  plan.layer_splits = layer_splits_from(reader, plan.split_parts);
  LayerSplits unknown = plan.layer_splits;
  for (const PlanStage& stage : plan.stages) {
    for (const std::string& layer : stage.layers) {
      unknown.erase(layer);
    }
  }
  if (!unknown.empty()) {
    throw reader.error("layer_splits", fmt::format("layer {} is in no stage; correct its name",
                                                   in_quotes(unknown.begin()->first)));
  }
}

void check_stage_degrees(Reader& reader, const Plan& plan) {
  if (!plan.has_mixed_degrees()) {
    return;
  }
  int largest = 1;
  int64_t num_places = 0;
  for (const PlanStage& stage : plan.stages) {
    largest = std::max(largest, plan.parts_of(stage));
    num_places += std::ssize(stage.ranks);
  }
  if (largest != plan.split_parts) {
    throw reader.error("split_parts",
                       fmt::format("expected the largest degree of a stage, {}, found {}", largest,
                                   plan.split_parts));
  }
  if (num_places != plan.num_used_ranks()) {
    throw reader.error("stages",
                       "with different tensor-parallel degrees, a rank can hold only one stage; "
                       "give every stage its own ranks");
  }
  if (!plan.layer_splits.empty()) {
    throw reader.error("layer_splits",
                       "needs one tensor-parallel degree; remove split_parts from the stages");
  }
}

// Reads the keys that apply only to a script's calls.
void read_call_keys(Reader& reader, Plan& plan) {
  constexpr int64_t kMostSamples = int64_t{1} << 31U;
  plan.pending_calls = static_cast<int>(bounded_count(reader, "pending_calls", 0, kRankLimit, 0));
  if (reader.has("microbatch_sizes")) {
    const std::vector<int64_t> sizes = reader.integers("microbatch_sizes");
    if (sizes.empty() || std::ranges::min(sizes) < 0 || std::ranges::max(sizes) == 0 ||
        std::ranges::max(sizes) > kMostSamples) {
      throw reader.error("microbatch_sizes", "expected numbers of samples, not all of them 0");
    }
    plan.microbatch_sizes = sizes;
  }
  if (reader.has("weight_owners")) {
    const std::vector<int64_t> owners = reader.integers("weight_owners");
    std::size_t layers = 0;
    for (const PlanStage& stage : plan.stages) {
      layers += stage.layers.size();
    }
    const auto is_rank = [&plan](int64_t rank) { return rank >= 0 && rank < plan.workers; };
    if (owners.size() != layers || !std::ranges::all_of(owners, is_rank)) {
      throw reader.error("weight_owners", "expected one of the plan's ranks for each layer");
    }
    plan.weight_owners.assign(owners.begin(), owners.end());
  }
  plan.sliced_bytes =
      bounded_count(reader, "sliced_bytes", 0, std::numeric_limits<int64_t>::max(), 0);
  if (plan.sliced_bytes > 0) {
    constexpr int64_t kLargestShare = 1'000'000;
    plan.slice_shares = reader.integers("slice_shares");
    const auto is_share = [](int64_t share) { return share >= 0 && share <= kLargestShare; };
    if (std::ssize(plan.slice_shares) > plan.workers ||
        !std::ranges::all_of(plan.slice_shares, is_share)) {
      throw reader.error("slice_shares", "expected at most one number per rank, from 0 to 1000000");
    }
    plan.slice_shares.resize(plan.workers);
  }
}

}  // namespace

Plan plan_from(const Document& document) {
  Reader reader(document);
  // A plan may be written by hand: the two members are checked where they stand, not asked for.
  if (reader.has("artifact") || reader.has("version")) {
    expect_artifact(reader, "plan", 1);
  }
  Plan plan;
  plan.planner = reader.text("planner", plan.planner);
  plan.schedule = reader.text("schedule", plan.schedule);
  plan.rule = reader.text("rule", plan.rule);
  if (reader.has("rule_options")) {
    plan.rule_options = internal::options_from(reader, "rule_options");
  }
  plan.microbatches =
      static_cast<int>(bounded_count(reader, "microbatches", 1, kMicrobatchLimit, 1));
  try {
    plan.update = parse_update_rule(reader.text("update", to_string(plan.update)));
  } catch (const Error& error) {
    throw reader.error("update", error.message());
  }
  try {
    plan.recompute = parse_recompute(reader.text("recompute", to_string(plan.recompute)));
  } catch (const Error& error) {
    throw reader.error("recompute", error.message());
  }
  try {
    plan.shard = parse_shard(reader.text("shard", to_string(plan.shard)));
  } catch (const Error& error) {
    throw reader.error("shard", error.message());
  }
  plan.split_parts = static_cast<int>(bounded_count(reader, "split_parts", 1, kRankLimit, 1));
  plan.bucket_bytes =
      bounded_count(reader, "bucket_bytes", 0, std::numeric_limits<int64_t>::max(), 0);
  plan.threads = static_cast<int>(bounded_count(reader, "threads", 1, kThreadLimit, 1));
  plan.backend_collectives = reader.boolean("backend_collectives", false);
  plan.objective_s = reader.quantity("objective_s", 0.0);
  plan.minibatch_s = reader.quantity("minibatch_s", 0.0);
  plan.data_parallel_minibatch_s = reader.quantity("data_parallel_minibatch_s", 0.0);
  plan.one_worker_minibatch_s = reader.quantity("one_worker_minibatch_s", 0.0);
  Places places;
  for (Reader& item : reader.objects("stages")) {
    plan.stages.push_back(stage_from(item, plan.num_stages(), places));
    PlanStage& stage = plan.stages.back();
    if (stage.split_parts == plan.split_parts) {
      stage.split_parts = 0;
    }
    if (std::ssize(stage.ranks) % plan.parts_of(stage) != 0) {
      throw item.error("ranks", fmt::format("expected a multiple of split_parts = {}, found {}",
                                            plan.parts_of(stage), stage.ranks.size()));
    }
  }
  if (plan.stages.empty()) {
    throw reader.error("stages", "expected at least one stage, found none");
  }
  read_layer_splits(reader, plan);
  check_stage_degrees(reader, plan);
  const int64_t highest = places.stage_of_rank.rbegin()->first;
  plan.workers = static_cast<int>(bounded_count(reader, "workers", 1, kRankLimit, highest + 1));
  if (highest >= plan.workers) {
    throw reader.error("stages", fmt::format("rank {} of stage {} is beyond the {} (ranks 0 to "
                                             "{}); raise `workers` or use a lower rank",
                                             highest, places.stage_of_rank[highest],
                                             counted(plan.workers, "worker"), plan.workers - 1));
  }
  check_idle_ranks(reader, plan, places);
  if (reader.raw("memory") != nullptr) {
    for (Reader& item : reader.objects("memory")) {
      plan.memory.push_back(memory_from(item));
    }
    if (!plan.memory.empty() && plan.memory.size() != static_cast<std::size_t>(plan.workers)) {
      throw reader.error("memory",
                         fmt::format("expected one entry for each of the {}, or "
                                     "none, found {}",
                                     counted(plan.workers, "worker"), plan.memory.size()));
    }
  }
  if (reader.has("notes")) {
    plan.notes = reader.texts("notes");
  }
  if (reader.has("streamed_layers")) {
    plan.streamed_layers = reader.texts("streamed_layers");
  }
  read_call_keys(reader, plan);
  if (reader.raw("kernels") != nullptr) {
    plan.kernels = kernel_choices_from(reader.object("kernels"));
  }
#define PLAN_KEYS(symbol) symbol(reader, plan);
#include "millrace/methods/registered.def"
#undef PLAN_KEYS
  // `millrace plan --json` prints these two beside the plan; what it printed can be read back.
  reader.raw("simulated_step_s");
  reader.raw("simulation");
  reader.finish();
  return plan;
}

Value to_value(const Plan& plan) {
  Value root = Value::map();
  root.set("artifact", Value::of("plan"));
  root.set("version", Value::of(1));
  root.set("planner", Value::of(plan.planner));
  root.set("schedule", Value::of(plan.schedule));
  root.set("rule", Value::of(plan.rule));
  if (!plan.rule_options.object.empty()) {
    root.set("rule_options", plan.rule_options);
  }
  root.set("microbatches", Value::of(plan.microbatches));
  root.set("update", Value::of(to_string(plan.update)));
  root.set("recompute", Value::of(to_string(plan.recompute)));
  root.set("shard", Value::of(to_string(plan.shard)));
  root.set("split_parts", Value::of(plan.split_parts));
  if (!plan.layer_splits.empty()) {
    root.set("layer_splits", layer_splits_value(plan.layer_splits));
  }
  if (plan.bucket_bytes > 0) {
    root.set("bucket_bytes", Value::of(plan.bucket_bytes));
  }
  if (plan.backend_collectives) {
    root.set("backend_collectives", Value::of(true));
  }
  root.set("workers", Value::of(plan.workers));
  if (plan.threads > 1) {
    root.set("threads", Value::of(plan.threads));
  }
  root.set("objective_s", Value::of(plan.objective_s));
  root.set("minibatch_s", Value::of(plan.minibatch_s));
  root.set("data_parallel_minibatch_s", Value::of(plan.data_parallel_minibatch_s));
  root.set("one_worker_minibatch_s", Value::of(plan.one_worker_minibatch_s));
  Value stages = Value::list();
  for (const PlanStage& stage : plan.stages) {
    Value item = Value::map();
    item.set("layers", value_list(stage.layers));
    item.set("ranks", value_list(stage.ranks));
    if (stage.split_parts > 0) {
      item.set("split_parts", Value::of(stage.split_parts));
    }
    stages.push(std::move(item));
  }
  root.set("stages", std::move(stages));
  if (const std::vector<int64_t> idle = idle_ranks(plan); !idle.empty()) {
    root.set("idle_ranks", value_list(idle));
  }
  if (!plan.memory.empty()) {
    Value memory = Value::list();
    for (const MemoryUse& use : plan.memory) {
      Value item = Value::map();
      item.set("weight_bytes", Value::of(use.weight_bytes));
      item.set("gradient_bytes", Value::of(use.gradient_bytes));
      item.set("optimizer_bytes", Value::of(use.optimizer_bytes));
      item.set("stash_bytes", Value::of(use.stash_bytes));
      item.set("border_bytes", Value::of(use.border_bytes));
      item.set("workspace_bytes", Value::of(use.workspace_bytes));
      for (const auto& [key, field] : kOptionalMemoryParts) {
        if (use.*field > 0) {
          item.set(key, Value::of(use.*field));
        }
      }
      memory.push(std::move(item));
    }
    root.set("memory", std::move(memory));
  }
  if (!plan.notes.empty()) {
    root.set("notes", value_list(plan.notes));
  }
  if (!plan.streamed_layers.empty()) {
    root.set("streamed_layers", value_list(plan.streamed_layers));
  }
  if (!plan.microbatch_sizes.empty()) {
    root.set("microbatch_sizes", value_list(plan.microbatch_sizes));
  }
  if (!plan.weight_owners.empty()) {
    root.set("weight_owners", value_list(std::vector<int64_t>(plan.weight_owners.begin(),
                                                              plan.weight_owners.end())));
  }
  if (plan.sliced_bytes > 0) {
    root.set("sliced_bytes", Value::of(plan.sliced_bytes));
    root.set("slice_shares", value_list(plan.slice_shares));
  }
  if (plan.pending_calls > 0) {
    root.set("pending_calls", Value::of(plan.pending_calls));
  }
  if (plan.kernels) {
    root.set("kernels", to_value(*plan.kernels));
  }
  for (const auto& [key, value] : plan.method_options.object) {
    root.set(key, value);
  }
  return root;
}

}  // namespace millrace
