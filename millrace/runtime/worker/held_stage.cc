#include "millrace/runtime/worker/held_stage.h"

#include <ATen/ops/full.h>

#include <algorithm>
#include <utility>

#include "millrace/runtime/worker/worker.h"

namespace millrace {
namespace {

// Whether the replicas divide at least what `level` divides.
bool shards(const StageSetup& setup, Shard level) {
  return setup.shard >= level && setup.replicas.size() > 1;
}

// Whether the replicas run plain `bsp` as threads of one process.
bool shares_update(const WorkerSetup& worker, const StageSetup& setup) {
  const auto is_local = [&](int rank) {
    return worker.node_of_rank.at(static_cast<std::size_t>(rank)) ==
           worker.node_of_rank.at(static_cast<std::size_t>(setup.replicas.front()));
  };
  return worker.fuses_updates && worker.rule == "bsp" && worker.buckets.bytes == 0 &&
         (worker.node_of_rank.empty() || std::ranges::all_of(setup.replicas, is_local));
}

bool shares_one_buffer(const WorkerSetup& worker, const StageSetup& setup) {
  return worker.has_one_version && setup.replicas.size() > 1 && !shards(setup, Shard::kZero1) &&
         shares_update(worker, setup);
}

at::Tensor initial_weights(const Stage& stage, uint64_t seed) {
  at::Tensor flat = stage.new_flat();
  stage.initialize(flat, seed);
  return flat;
}

}  // namespace

std::vector<WeightMatrix> weight_matrices(const Stage& stage) {
  std::vector<WeightMatrix> matrices;
  for (const ParameterSlot& slot : stage.slots()) {
    if (slot.shape.size() > 1 && slot.elements > 0) {
      matrices.push_back({slot.offset, slot.shape.front(), slot.elements / slot.shape.front()});
    }
  }
  return matrices;
}

HeldStage::HeldStage(const WorkerSetup& worker, const StageSetup& setup, Communicator& communicator)
    : index(setup.stage),
      replica(setup.replica),
      part(setup.part),
      place(setup.replica * std::max(1, static_cast<int>(setup.parts.size())) + setup.part),
      peers(setup.parts.size() > 1
                ? std::make_unique<StagePeers>(communicator, setup.parts, setup.part, setup.stage)
                : nullptr),
      stage(*worker.model, setup.layers,
            {setup.part, std::max(1, static_cast<int>(setup.parts.size())), nullptr,
             setup.layer_splits},
            worker.computes_on, worker.train.precision),
      borders(*worker.model, stage, worker.stage_of_layer),
      versions(stage,
               shards(setup, Shard::kZero3) || (shares_one_buffer(worker, setup) &&
                                                communicator.rank() != setup.replicas.front())
                   ? at::Tensor()
                   : initial_weights(stage, worker.seed)),
      gradient(shards(setup, Shard::kZero2) ? at::Tensor() : stage.new_flat()),
      gradient_views(gradient.defined() ? stage.views(gradient) : WeightViews()),
      buffers(stage.new_buffers()) {
  // A converted model has accumulators only after defer_batch_norm(), and then needs them.
  if (worker.train.batch_norm == "deferred" || worker.model->converted != nullptr) {
    accumulators = stage.new_accumulators();
  }
  if (setup.make_halo) {
    halo = setup.make_halo(stage, communicator);
  }
  if (worker.model->mixes_samples() && worker.train.batch_norm != "per_replica") {
    batch_norm_rounds = BatchNormRounds::make(communicator, setup.replicas);
  }
  if (setup.replicas.size() > 1 && !buffers.empty()) {
    buffer_group = communicator.group(setup.replicas);
  }
  if (shards(setup, Shard::kZero1)) {
    MILLRACE_CHECK(worker.rule == "bsp", "ZeRO sharding requires rule = \"bsp\"");
    sharded = std::make_unique<ShardedState>(
        setup.shard, ShardGroup(communicator, setup.stage, setup.replicas),
        ShardedState::Whole{stage, versions, gradient, gradient_views}, setup.unit_bytes,
        worker.seed);
  } else if (setup.replicas.size() > 1) {
    start_exchange(worker, setup, communicator);
  }
  const bool shares = exchange != nullptr && shares_update(worker, setup);
  FlatLayout layout = sharded != nullptr ? sharded->layout().packed() : flat_layout(stage);
  layout.borrows_state = shares && communicator.rank() != setup.replicas.front();
  optimizer = make_optimizer(worker.train, std::move(layout));
  if (shares) {
    shared_update = std::make_unique<SharedUpdate>(communicator.group(setup.replicas, setup.stage),
                                                   gradient, *optimizer);
  }
  shares_weights = shares_one_buffer(worker, setup);
  if (shares_weights) {  // only the first replica has made weights
    const at::Tensor& own = versions.newest();
    versions = WeightVersions(stage, shared_update->first_of(own.defined() ? own : gradient));
  }
}

void HeldStage::start_exchange(const WorkerSetup& worker, const StageSetup& setup,
                               Communicator& communicator) {
  ExchangeSetup own{.rule = worker.rule,
                    .rule_options = worker.rule_options,
                    .seed = worker.seed,
                    .stage = setup.stage,
                    .replicas = setup.replicas,
                    .nodes = {},
                    .dtype = stage.store().dtype(),
                    .elements = stage.flat_elements(),
                    .work = worker.device ? worker.device->rule_work(setup.stage) : RuleWork()};
  own.buckets = worker.buckets;
  own.device = stage.store().device();
  own.matrices = weight_matrices(stage);
  for (const int rank : setup.replicas) {
    own.nodes.push_back(
        worker.node_of_rank.empty() ? 0 : worker.node_of_rank.at(static_cast<std::size_t>(rank)));
  }
  exchange = std::make_unique<Exchange>(own, communicator);
}

MemoryUse HeldStage::memory() const {
  MemoryUse use;
  use.weight_bytes = versions.bytes();
  use.gradient_bytes = gradient.defined() ? static_cast<int64_t>(gradient.nbytes()) : 0;
  if (sharded != nullptr) {
    use.weight_bytes += sharded->weight_bytes();
    use.gradient_bytes += sharded->gradient_bytes();
  }
  for (const OptimizerBuffer& buffer : optimizer->state()) {
    use.optimizer_bytes += static_cast<int64_t>(buffer.tensor.nbytes());
  }
  if (shared_update != nullptr) {
    use.optimizer_bytes /= shared_update->num_replicas();
    use.weight_bytes /= shares_weights ? shared_update->num_replicas() : 1;
  }
  return use;
}

std::vector<ShardRange> HeldStage::updated_ranges() const {
  if (sharded == nullptr) {
    return {{0, stage.flat_elements()}};
  }
  std::vector<ShardRange> ranges;
  for (const ShardLayout::Unit& unit : sharded->layout().units()) {
    ranges.push_back(unit.own);
  }
  return ranges;
}

at::Tensor HeldStage::reduced_gradient(ShardRange range) const {
  return sharded == nullptr ? gradient.narrow(0, range.begin, range.size())
                            : sharded->layout().view(sharded->gradient(), range);
}

Tensors HeldStage::counted_gradients() const {
  Tensors counted;
  if (part == 0 && std::ranges::all_of(stage.slots(), &ParameterSlot::is_original)) {
    for (const ShardRange range : updated_ranges()) {
      counted.push_back(reduced_gradient(range));
    }
    return counted;
  }
  for (const ParameterSlot& slot : stage.slots()) {
    if (slot.is_original()) {
      const ShardRange all{slot.offset, slot.offset + slot.elements};
      counted.push_back(reduced_gradient(sharded == nullptr ? all : sharded->layout().own(slot)));
    }
  }
  return counted;
}

void HeldStage::average_buffers() {
  const auto own = static_cast<double>(std::exchange(buffer_samples, 0));
  if (buffer_group == nullptr) {
    return;
  }
  at::Tensor all = at::full({1}, own, at::kDouble);
  buffer_group->all_reduce_sum(all);
  const double samples = *all.data_ptr<double>();
  for (at::Tensor& buffer : buffers) {
    if (samples == 0) {
      break;
    }
    // Counters and flags have no mean: they come from replica 0.
    const double weight = buffer.is_floating_point() ? own / samples : replica == 0 ? 1 : 0;
    const bool summable = buffer.scalar_type() == at::kFloat;
    at::Tensor share = buffer.to(summable ? at::kFloat : at::kDouble).mul(weight);
    buffer_group->all_reduce_sum(share);
    buffer.copy_(share);
  }
}

}  // namespace millrace
