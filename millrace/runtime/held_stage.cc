#include "millrace/runtime/held_stage.h"

#include <ATen/ops/full.h>

#include <algorithm>
#include <utility>

#include "millrace/optim/clip.h"
#include "millrace/runtime/worker.h"

namespace millrace {
namespace {

at::Tensor initial_weights(const Stage& stage, uint64_t seed) {
  at::Tensor flat = stage.new_flat();
  stage.initialize(flat, seed);
  return flat;
}

bool shards(const StageSetup& setup) {
  return setup.shard != Shard::kNothing && setup.replicas.size() > 1;
}

FlatLayout layout_of(const Stage& stage, const StageSetup& setup, at::ScalarType dtype, int rank) {
  if (!shards(setup)) {
    return flat_layout(stage, dtype);
  }
  const auto member = std::find(setup.replicas.begin(), setup.replicas.end(), rank);
  const ShardRange own =
      shard_range(static_cast<int>(member - setup.replicas.begin()),
                  static_cast<int>(setup.replicas.size()), stage.flat_elements());
  return shard_layout(stage, own, dtype).flat;
}

}  // namespace

HeldStage::HeldStage(const WorkerSetup& worker, const StageSetup& setup, Communicator& communicator)
    : index(setup.stage),
      replica(setup.replica),
      part(setup.part),
      place(setup.replica * std::max(1, static_cast<int>(setup.parts.size())) + setup.part),
      peers(setup.parts.size() > 1
                ? std::make_unique<StagePeers>(communicator, setup.parts, setup.part, setup.stage)
                : nullptr),
      stage(*worker.model, setup.layers,
            {setup.part, std::max(1, static_cast<int>(setup.parts.size()))}, worker.computes_on),
      borders(*worker.model, stage, worker.stage_of_layer),
      versions(stage, initial_weights(stage, worker.seed)),
      optimizer(
          make_optimizer(worker.train, layout_of(stage, setup, worker.dtype, communicator.rank()))),
      gradient(stage.new_flat()),
      gradient_views(stage, gradient),
      buffers(stage.new_buffers()) {
  if (worker.train.batch_norm == "deferred") {
    accumulators = stage.new_accumulators();
  }
  if (setup.replicas.size() > 1 && !buffers.empty()) {
    buffer_group = communicator.group(setup.replicas);
  }
  if (shards(setup)) {
    MILLRACE_CHECK(worker.rule == "bsp", "ZeRO sharding requires rule = \"bsp\"");
    sharded = std::make_unique<ShardedState>(
        setup.shard, ShardGroup(communicator, setup.stage, setup.replicas, stage.flat_elements()),
        ShardedState::Parts{stage, versions, gradient, gradient_views, *optimizer});
  } else if (setup.replicas.size() > 1) {
    ExchangeSetup own{.rule = worker.rule,
                      .rule_options = worker.rule_options,
                      .seed = worker.seed,
                      .stage = setup.stage,
                      .replicas = setup.replicas,
                      .nodes = {},
                      .dtype = worker.dtype,
                      .elements = stage.flat_elements(),
                      .work = worker.device ? worker.device->rule_work(setup.stage) : RuleWork()};
    for (const int rank : setup.replicas) {
      own.nodes.push_back(
          worker.node_of_rank.empty() ? 0 : worker.node_of_rank.at(static_cast<std::size_t>(rank)));
    }
    exchange = std::make_unique<Exchange>(own, communicator);
  }
}

MemoryUse HeldStage::memory() const {
  MemoryUse use;
  use.weight_bytes = sharded != nullptr ? sharded->weight_bytes() : versions.bytes();
  use.gradient_bytes =
      sharded != nullptr ? sharded->gradient_bytes() : static_cast<int64_t>(gradient.nbytes());
  for (const OptimizerBuffer& buffer : optimizer->state()) {
    use.optimizer_bytes += static_cast<int64_t>(buffer.tensor.nbytes());
  }
  return use;
}

void HeldStage::collect_gradient() {
  if (std::exchange(has_uncollected, false) && gradient.defined()) {
    gradient_views.collect(0, gradient.numel());
  }
}

std::pair<at::Tensor, int64_t> HeldStage::reduced_gradient() const {
  if (sharded == nullptr) {
    return {gradient, 0};
  }
  return {sharded->gradient(), sharded->group().own().begin};
}

double HeldStage::squared_gradient_norm() const {
  const auto [sums, first] = reduced_gradient();
  if (part == 0 && std::ranges::none_of(stage.slots(), &ParameterSlot::is_copy)) {
    return squared_norm(sums);
  }
  double sum = 0;
  for (const ParameterSlot& slot : stage.slots()) {
    const int64_t begin = std::max<int64_t>(slot.offset - first, 0);
    const int64_t end = std::min(slot.offset + slot.elements - first, sums.numel());
    if (begin < end && !slot.is_copy && (part == 0 || !slot.rows.empty())) {
      sum += squared_norm(sums.narrow(0, begin, end - begin));
    }
  }
  return sum;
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
