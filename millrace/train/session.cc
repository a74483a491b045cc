#include "millrace/train/session.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/counted.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/comm/wire.h"
#include "millrace/config/features.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/methods/gnn/torch/runtime/partition_feed.h"
#include "millrace/model/split.h"
#include "millrace/rule/local_clipping.h"
#include "millrace/runtime/pooled_tensors.h"
#include "millrace/schedule/policy.h"
#include "millrace/schedule/registry.h"
#include "millrace/schedule/split.h"
#include "millrace/schedule/validate.h"
#include "millrace/train/internal/session_checks.h"
#include "millrace/train/prepare/placement.h"

namespace millrace {

std::vector<std::vector<int>> stage_layers(const Plan& plan, const Model& model) {
  std::map<std::string, int> index;
  for (const std::string& name : model.layer_names()) {
    index.emplace(name, static_cast<int>(index.size()));
  }
  std::vector<std::vector<int>> stages;
  for (const PlanStage& stage : plan.stages) {
    std::vector<int> layers;
    for (const std::string& name : stage.layers) {
      const auto found = index.find(name);
      if (found == index.end()) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("the plan's layer \"{}\" is none of {}'s", name, model.name));
      }
      layers.push_back(found->second);
    }
    std::sort(layers.begin(), layers.end());
    stages.push_back(std::move(layers));
  }
  return stages;
}

SessionSetup session_setup(const Model& model, const Plan& plan, const RunConfig& config) {
  return {.model = &model,
          .plan = plan,
          .policy = config.parallel.policy,
          .policy_options = config.parallel.policy_options,
          .train = config.train,
          .timeout_s = config.parallel.timeout_s,
          .on_demand = config.parallel.deal == "on-demand",
          .balances_samples = config.parallel.balances_samples(),
          .graph_options = config.graph};
}

Session::Session(const SessionSetup& setup)
    : setup_(setup),
      emulation_(setup.emulation == nullptr
                     ? nullptr
                     : std::make_unique<Emulation>(*setup.emulation, setup.plan, *setup.model)),
      own_world_(setup.world == nullptr
                     ? std::make_unique<InprocWorld>(
                           setup.plan.workers,
                           emulation_ ? emulation_->timeout_s(setup.timeout_s) : setup.timeout_s)
                     : nullptr),
      world_(setup.world == nullptr ? own_world_.get() : setup.world),
      coordination_(std::make_unique<Coordination>(*world_, setup.timeout_s)),
      communicators_(static_cast<std::size_t>(setup.plan.workers)),
      streams_(static_cast<std::size_t>(setup.plan.workers)),
      workers_(static_cast<std::size_t>(setup.plan.workers)) {
  check_plan(setup.plan, setup.model->layer_names(), setup.model->edges());
  schedule_ = make_schedule(setup.plan.schedule, schedule_config(setup.plan), setup.policy);
  RunConfig config;
  config.parallel.policy = schedule_.policy;
  config.parallel.deal = setup.on_demand ? "on-demand" : "fixed";
  config.train = setup.train;
  check_constraints(
      run_features(config, internal::layout_of(*setup.model, world_, &setup.plan), setup.plan));
  MILLRACE_CHECK(world_->num_ranks() == setup.plan.workers,
                 fmt::format("a world of {} for {}", counted(world_->num_ranks(), "rank"),
                             counted(setup.plan.workers, "worker")));
  std::vector<int> used_ranks;
  for (int rank = 0; rank < setup.plan.workers; ++rank) {
    if (!setup.plan.stages_of_rank(rank).empty()) {
      used_ranks.push_back(rank);
      if (is_here(rank)) {
        ranks_.push_back(rank);
        streams_[static_cast<std::size_t>(rank)] =
            DeviceStream(compute_device(setup.train.device, world_->device_place(rank)));
      }
    }
  }
  const std::vector<std::vector<int>> stages = stage_layers(setup.plan, *setup.model);
  links_ = stage_links(setup.plan, setup.model->edges());
  validate(schedule_, plan_of_part(setup.plan, 0), links_);  // holds of each part alike
  stage_of_layer_.resize(setup.model->layers.size());
  for (std::size_t s = 0; s < stages.size(); ++s) {
    for (const int layer : stages[s]) {
      stage_of_layer_[static_cast<std::size_t>(layer)] = static_cast<int>(s);
    }
  }
  team_.set_threads(setup.plan.threads,
                    setup.pins_threads
                        ? internal::cpus_of_ranks(*world_, used_ranks, setup.plan.threads)
                        : std::map<int, std::vector<int>>());
  if (setup.plan.graph.is_full_graph()) {
    load_partitions();
  } else if (setup.plan.graph.method == GraphMethod::kBgl) {
    make_loaders();
  }
  world_->exchange("", kPatienceS);  // clocks of several machines start as one
  const double origin_s = monotonic_s();
  run([&](int rank) {
    WorkerSetup worker;
    worker.model = setup_.model;
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      StageSetup held;
      held.stage = stage;
      held.layers = stages[static_cast<std::size_t>(stage)];
      const std::vector<int>& ranks = setup_.plan.stages[static_cast<std::size_t>(stage)].ranks;
      const auto place = std::find(ranks.begin(), ranks.end(), rank) - ranks.begin();
      const int parts = setup_.plan.split_parts;
      held.replica = static_cast<int>(place) / parts;
      held.part = static_cast<int>(place) % parts;
      held.replicas =
          plan_of_part(setup_.plan, held.part).stages[static_cast<std::size_t>(stage)].ranks;
      if (parts > 1) {
        held.parts.assign(ranks.begin() + place - held.part,
                          ranks.begin() + place - held.part + parts);
      }
      std::sort(held.replicas.begin(), held.replicas.end());
      held.layer_splits = setup_.plan.layer_splits;
      held.shard = setup_.plan.shard;
      if (setup_.plan.graph.is_halo_stage(stage)) {
        held.partition = &partitions_->partition(held.replica);
        held.partition_ranks = ranks;
      }
      if (emulation_) {
        held.unit_bytes = std::llround(kShardUnitBytes *
                                       emulation_->parameter_scale(stage, setup_.model->dtype()));
      }
      worker.stages.push_back(std::move(held));
    }
    worker.stage_of_layer = stage_of_layer_;
    for (PlanStage& stage : plan_of_part(setup_.plan, worker.stages.front().part).stages) {
      std::ranges::sort(stage.ranks);
      worker.stage_replicas.push_back(std::move(stage.ranks));
    }
    worker.recompute = setup_.plan.recompute;
    worker.recovers = recovers();
    worker.measures_stash = setup_.measures_stash;
    if (setup_.before_action) {
      worker.before_action = [this, rank](const Action& action) {
        setup_.before_action(rank, action);
      };
    }
    worker.used_ranks = used_ranks;
    worker.policy_options = setup_.policy_options;
    worker.rule = setup_.plan.rule;
    worker.rule_options = setup_.plan.rule_options;
    worker.link_codecs = setup_.link_codecs;
    // NCCL's operations run one at a time.
    worker.buckets = {.bytes = setup_.plan.bucket_bytes, .concurrent = world_->engine() != "nccl"};
    for (int other = 0; other < setup_.plan.workers; ++other) {
      worker.node_of_rank.push_back(world_->process_of(other));
    }
    worker.train = setup_.train;
    if (clips_locally(setup_.plan)) {
      worker.local_clip_norm = std::exchange(worker.train.clip_norm, std::nullopt);
    }
    worker.graph = setup_.plan.graph;
    worker.seed = setup_.train.seed;
    const auto r = static_cast<std::size_t>(rank);
    worker.computes_on = streams_[r].device();
    worker.fuses_updates =
        worker.computes_on.is_cpu() && !emulation_ && !updates_whole_matrices(setup_.train);
    worker.trace_origin_s = origin_s;
    worker.max_trace_events = trace_events_per_rank(setup_.plan.num_used_ranks());
    worker.divide_twice = setup_.divide_twice;
    communicators_[r] = world_->communicator(rank);
    if (emulation_) {
      communicators_[r] = emulation_->shape(std::move(communicators_[r]));
      worker.device = emulation_->device(rank);
    }
    workers_[r] = std::make_unique<Worker>(worker, *communicators_[r]);
  });
}

Session::~Session() = default;

void Session::use_model(const Model& model) {
  const auto same_slot = [](const ParameterSlot& one, const ParameterSlot& other) {
    return one.name == other.name && one.shape == other.shape && one.in_whole == other.in_whole;
  };
  const std::vector<HeldStage*> held = held_stages();
  std::vector<Stage> stages;
  bool fits = model.layer_names() == setup_.model->layer_names();
  for (std::size_t s = 0; fits && s < held.size(); ++s) {
    const Stage& before = held[s]->stage;
    const Stage& after = stages.emplace_back(before.with_model(model));
    fits = std::ranges::equal(before.slots(), after.slots(), same_slot) &&
           std::ranges::equal(before.buffer_slots(), after.buffer_slots(), {}, &BufferSlot::name,
                              &BufferSlot::name);
  }
  if (all_reduce_or(!fits)) {
    throw RecoverableError(Error(ErrorCode::kUnsupported,
                                 "the graphs for this batch need another layout of the weights"));
  }
  for (std::size_t s = 0; s < held.size(); ++s) {
    held[s]->stage = std::move(stages[s]);
    held[s]->borders = StageBorders(model, held[s]->stage, stage_of_layer_);
  }
  trained_ = &model;
}

void Session::run(const std::function<void(int)>& work) {
  team_.run(
      ranks_,
      [this](const Error& cause) {
        world_->abort(cause);
        if (emulation_) {
          emulation_->abort(cause);
        }
      },
      [&](int rank) {
        // A graph's few, huge tensors would leave gaps as large as themselves.
        const PooledTensors pooled(
            setup_.plan.graph.method == GraphMethod::kNoGraph ? pool_of_rank() : nullptr);
        streams_[static_cast<std::size_t>(rank)].run([&] { work(rank); });
      });
}

int Session::num_replicas(int stage) const {
  return static_cast<int>(setup_.plan.stages.at(static_cast<std::size_t>(stage)).ranks.size()) /
         setup_.plan.split_parts;
}

int Session::rank_of(int stage, int replica, int part) const {
  const int place = replica * setup_.plan.split_parts + part;
  return setup_.plan.stages.at(static_cast<std::size_t>(stage))
      .ranks.at(static_cast<std::size_t>(place));
}

bool Session::is_here(int rank) const { return world_->process_of(rank) == world_->process(); }

bool Session::all_reduce_or(bool flag) {
  bool any = false;
  for (const std::string& each : world_->exchange(flag ? "yes" : "no", kPatienceS)) {
    any = any || each == "yes";
  }
  return any;
}

HeldStage& Session::held(int stage, int replica, int part) {
  return workers_[static_cast<std::size_t>(rank_of(stage, replica, part))]->held(stage);
}

const Worker& Session::worker(int rank) const {
  return *workers_.at(static_cast<std::size_t>(rank));
}

bool Session::recovers() const {
  return setup_.recovers && !emulation_ && setup_.plan.graph.method == GraphMethod::kNoGraph;
}

std::vector<HeldStage*> Session::held_stages() {
  std::vector<HeldStage*> all;
  for (const int rank : ranks_) {
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      all.push_back(&workers_[static_cast<std::size_t>(rank)]->held(stage));
    }
  }
  return all;
}

}  // namespace millrace
