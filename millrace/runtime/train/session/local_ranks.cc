#include "millrace/runtime/train/session/local_ranks.h"

#include <ATen/Context.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <mutex>
#include <optional>

#include "millrace/base/clock.h"
#include "millrace/base/counted.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/device/repeatable_cudnn.h"
#include "millrace/planning/config/features.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/schedule/transfer_order.h"
#include "millrace/planning/schedule/validate.h"
#include "millrace/runtime/stage/pooled_tensors.h"
#include "millrace/runtime/train/internal/session_checks.h"
#include "millrace/runtime/train/prepare/core_sharing.h"
#include "millrace/runtime/train/session/worker_setup.h"

namespace millrace {

LocalRanks::LocalRanks(const SessionSetup& setup)
    : setup_(setup),
      emulation_(setup.emulation == nullptr
                     ? nullptr
                     : std::make_unique<Emulation>(*setup.emulation, setup.plan, *setup.model)),
      own_world_(
          setup.world == nullptr
              ? std::make_unique<InprocWorld>(
                    setup.plan.workers,
                    Timeout(emulation_ ? emulation_->timeout_s(setup.timeout_s) : setup.timeout_s,
                            setup.follows_progress))
              : nullptr),
      world_(setup.world == nullptr ? own_world_.get() : setup.world),
      coordination_(*world_, setup.timeout_s),
      communicators_(static_cast<std::size_t>(setup.plan.workers)),
      streams_(static_cast<std::size_t>(setup.plan.workers)),
      workers_(static_cast<std::size_t>(setup.plan.workers)) {
  setup_.data_mode = nullptr;  // it may hold data that the run frees
  setup_.link_codecs = monitor_link_codecs(setup.link_codecs, warn_leader(*world_));
  check_plan(setup.plan, setup.model->layer_names(), setup.model->edges());
  internal::check_mixed_degrees(*setup.model, setup.plan);
  schedule_ = make_schedule(setup.plan.schedule, schedule_config(setup.plan), setup.policy);
  check_constraints(execution_features(setup.train,
                                       internal::layout_of(*setup.model, world_, &setup.plan),
                                       setup.plan, schedule_.policy, setup.on_demand));
  MILLRACE_CHECK(world_->num_ranks() == setup.plan.workers,
                 fmt::format("a world of {} for {}", counted(world_->num_ranks(), "rank"),
                             counted(setup.plan.workers, "worker")));
  const std::vector<int> used_ranks = ranks_with_stages(setup.plan);
  for (const int rank : used_ranks) {
    if (is_here(rank)) {
      used_.push_back(rank);
      streams_[static_cast<std::size_t>(rank)] =
          DeviceStream(compute_device(setup.train.device, world_->device_place(rank)),
                       kDeviceTimeoutS + setup.timeout_s);  // it may be waiting for a peer
    }
  }
  links_ = stage_links(setup.plan, setup.model->edges());
  validate(schedule_, plan_of_part(setup.plan, 0), links_);  // holds of each part alike
  team_.set_threads(setup.plan.threads,
                    setup.pins_threads
                        ? internal::cpus_of_ranks(*world_, used_ranks, setup.plan.threads)
                        : std::map<int, std::vector<int>>());
}

// Another stream could reuse memory that the last update still reads.
LocalRanks::~LocalRanks() {
  try {
    wait_for_devices();
  } catch (...) {  // NOLINT(bugprone-empty-catch): nobody reads that update
  }
}

void LocalRanks::start(const DataMode& mode) {
  const DataModeTraits traits = mode.traits();
  recovers_ = setup_.recovers && !emulation_ && traits.recovers;
  pools_tensors_ = traits.pools_tensors;
  std::vector<int> processes;
  for (int rank = 0; rank < setup_.plan.workers; ++rank) {
    processes.push_back(world_->process_of(rank));
  }
  barrier(world_, kPatienceS);  // clocks of several machines start as one
  const double origin_s = monotonic_s();
  run([&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    WorkerSetup own = worker_setup(setup_, rank,
                                   {.process_of_rank = processes,
                                    .reduces_concurrently = world_->engine() != "nccl",
                                    .device = streams_[r].device(),
                                    .emulation = emulation_.get(),
                                    .recovers = recovers_,
                                    .trace_origin_s = origin_s,
                                    .policy = schedule().policy});
    for (StageSetup& stage : own.stages) {
      mode.set_up(stage);
    }
    communicators_[r] = world_->communicator(rank);
    if (emulation_) {
      communicators_[r] = emulation_->shape(std::move(communicators_[r]));
    }
    own.buckets.in_fixed_order = communicators_[r]->fix_order(
        has_fixed_order(setup_.plan, schedule_) && !may_tie_stages(own));
    workers_[r] = std::make_unique<Worker>(own, *communicators_[r]);
  });
}

int LocalRanks::num_replicas(int stage) const {
  return setup_.plan.replicas_of(setup_.plan.stages.at(static_cast<std::size_t>(stage)));
}

int LocalRanks::rank_of(int stage, int replica, int part) const {
  const int place = replica * setup_.plan.parts_of(stage) + part;
  return setup_.plan.stages.at(static_cast<std::size_t>(stage))
      .ranks.at(static_cast<std::size_t>(place));
}

bool LocalRanks::is_here(int rank) const { return world_->process_of(rank) == world_->process(); }

Worker& LocalRanks::worker(int rank) const { return *workers_.at(static_cast<std::size_t>(rank)); }

HeldStage& LocalRanks::held(int stage, int replica, int part) const {
  wait_for_devices();
  return worker(rank_of(stage, replica, part)).held(stage);
}

std::vector<HeldStage*> LocalRanks::held_stages() const {
  wait_for_devices();
  std::vector<HeldStage*> all;
  for (const int rank : used_) {
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      all.push_back(&worker(rank).held(stage));
    }
  }
  return all;
}

void LocalRanks::run(const std::function<void(int)>& work) {
  wait_for_devices();
  run_on_threads([&](int rank) { on_stream(rank, [&] { work(rank); }); });
}

void LocalRanks::queue(const std::function<void(int)>& work) {
  const auto set_queued = [this](bool queued) {
    const std::lock_guard lock(queued_mutex_);
    has_queued_work_ = queued;
  };
  set_queued(false);
  run_on_threads([&](int rank) {
    const DeviceStream& stream = streams_[static_cast<std::size_t>(rank)];
    stream.queue([&] { work(rank); });
  });
  set_queued(true);
}

void LocalRanks::wait_for_devices() const {
  const std::lock_guard lock(queued_mutex_);
  if (std::exchange(has_queued_work_, false)) {
    for (const int rank : used_) {
      streams_[static_cast<std::size_t>(rank)].run([] {});
      worker(rank).recorder().end_device_timing();
    }
  }
}

void LocalRanks::run_on_threads(const std::function<void(int)>& work) {
  // Layers that are whole on all parts stay equal only if equal inputs give equal bits. A resumed
  // run needs that too, unless the user has asked cuDNN for its fastest algorithms.
  const bool splits_layers = std::ranges::any_of(
      plan().stages, [this](const PlanStage& stage) { return plan().parts_of(stage) > 1; });
  std::optional<RepeatableCudnn> repeatable;
  if (setup_.train.device != "cpu" && (splits_layers || !at::globalContext().benchmarkCuDNN())) {
    repeatable.emplace();
  }
  team_.run(
      used_,
      [this](const Error& cause) {
        world_->abort(cause);
        if (emulation_) {
          emulation_->abort(cause);
        }
      },
      [&](int rank) {
        const WorkScope working(world_->activity());
        const PooledTensors pooled(pools_tensors_ ? pool_of_rank() : nullptr);
        work(rank);
      });
}

void LocalRanks::run_stages(const std::function<void(int, HeldStage&)>& work) {
  run([&](int rank) {
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      work(rank, worker(rank).held(stage));
    }
  });
}

void LocalRanks::on_stream(int rank, const std::function<void()>& work) {
  streams_[static_cast<std::size_t>(rank)].run(work);
}

ConsensusWeights LocalRanks::settle() {
  ConsensusWeights settled;
  std::mutex mutex;
  run_stages([&](int rank, HeldStage& stage) {
    at::Tensor weights = stage.settled();
    if (weights.defined()) {
      const std::lock_guard<std::mutex> lock(mutex);
      settled[{rank, stage.index}] = std::move(weights);
    }
  });
  return settled;
}

void LocalRanks::average_buffers() {
  run_stages([](int /*rank*/, HeldStage& stage) { stage.average_buffers(); });
}

}  // namespace millrace
