// Accumulator b belongs to buffer b, so all conversions of a module have the same ones. Row 0 holds
// a running mean's sums, a running variance's sums of squares, or a counter's increment. Row 1 of a
// mean's holds the number of values.
#include "millrace/model/transforms/deferred_batch_norm.h"

#include <ATen/OpMathType.h>
#include <ATen/ops/batch_norm_update_stats.h>
#include <ATen/ops/stack.h>
#include <fmt/format.h>

#include <optional>
#include <utility>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/sync_batch_norm.h"

namespace millrace {
namespace {

// Mean, biased variance and number of values: float64 [3, channels].
at::Tensor microbatch_moments(const at::Tensor& input) {
  const auto [mean, variance] =
      at::batch_norm_update_stats(input.to(at::toOpMathType(input.scalar_type())), {}, {}, 0);
  const at::Tensor wide = mean.to(at::kDouble);
  const at::Tensor counts = wide.new_full(wide.sizes(), input.numel() / input.size(1));
  return at::stack({wide, variance.to(at::kDouble), counts});
}

Tensors defer_moments_kernel(const KernelCall& call) {
  const at::Tensor& input = call.tensor(0);
  if (call.context.accumulators.empty() || input.numel() == 0) {
    return {};
  }
  if (input.numel() == input.size(1)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("batch norm in layer {} expects more than one value per channel when "
                            "training; use drop_last or fewer microbatches",
                            in_quotes(call.layer)));
  }
  const at::Tensor& sums = call.context.accumulators.at(static_cast<std::size_t>(call.integer(1)));
  const at::Tensor& squares =
      call.context.accumulators.at(static_cast<std::size_t>(call.integer(2)));
  const at::Tensor own = microbatch_moments(input);
  const Tensors parts =
      batch_norm_spans_replicas(input) ? gather_batch_norm_sums(own.cpu()) : Tensors{own};
  for (const at::Tensor& part : parts) {
    const at::Tensor moments = part.to(sums.device());
    sums[0].addcmul_(moments[0], moments[2]);
    sums[1].add_(moments[2]);
    squares[0].addcmul_(moments[1].addcmul(moments[0], moments[0]), moments[2]);
  }
  return {};
}

// Every microbatch writes the same increment, because the counter stays as it is.
Tensors defer_increment_kernel(const KernelCall& call) {
  if (!call.context.accumulators.empty()) {
    const at::Tensor& held =
        call.context.accumulators.at(static_cast<std::size_t>(call.integer(2)));
    held[0].copy_(call.tensor(1).sub(call.tensor(0)));
  }
  return {};
}

const InternalOperator kDeferMomentsOperator(
    "millrace::defer_moments(Tensor input, int mean, int variance) -> ()", &defer_moments_kernel);
const InternalOperator kDeferIncrementOperator(
    "millrace::defer_increment(Tensor before, Tensor after, int counter) -> ()",
    &defer_increment_kernel);

struct DeferredNorm {
  std::size_t mean;  // indices of buffers
  std::size_t variance;
  double momentum;

  // The count may be on a device, so a step without samples gets a momentum of zero.
  void commit(at::TensorList accumulators, at::TensorList buffers) const {
    const at::Tensor count = accumulators[mean][1].clamp_min(2);
    const at::Tensor weight = accumulators[mean][1].ge(2).to(at::kDouble).mul_(momentum);
    const auto update = [&weight](const at::Tensor& running, const at::Tensor& current) {
      running.copy_(current.sub(running).mul_(weight).add_(running));
    };
    const at::Tensor average = accumulators[mean][0].div(count);
    const at::Tensor biased =
        accumulators[variance][0].div(count).sub_(average.mul(average)).clamp_min(0);
    update(buffers[mean], average);
    update(buffers[variance], biased.mul(count).div_(count.sub(1)));
  }
};

// The buffer that is the node's argument `place`, and whose new value is its output `place`.
std::optional<std::size_t> buffer_updated_at(const LayerGraphs& graphs, const GraphNode& node,
                                             std::size_t place) {
  const auto* before = node.arguments.at(place).as<GraphValue>();
  if (before == nullptr || place >= node.outputs.size()) {
    return std::nullopt;
  }
  for (std::size_t b = 0; b < graphs.buffer_updates.size(); ++b) {
    if (graphs.buffers[b] == *before && graphs.buffer_updates[b] == node.outputs[place]) {
      return b;
    }
  }
  return std::nullopt;
}

// Makes each batch norm accumulate its moments. Its running statistics become their own updates.
std::vector<DeferredNorm> defer_running_statistics(LayerGraphs& graphs) {
  std::vector<DeferredNorm> norms;
  for (GraphNode& node : std::exchange(graphs.forward.nodes, {})) {
    if (node.op == "aten::_native_batch_norm_legit_functional") {
      const std::optional<std::size_t> mean = buffer_updated_at(graphs, node, 3);
      const std::optional<std::size_t> variance = buffer_updated_at(graphs, node, 4);
      const auto* momentum = node.arguments.at(6).as<c10::IValue>();
      if (mean && variance && momentum != nullptr && momentum->isScalar()) {
        norms.push_back({*mean, *variance, momentum->toScalar().toDouble()});
        graphs.forward.nodes.push_back(make_node(
            "millrace::defer_moments",
            {node.arguments[0], static_cast<int64_t>(*mean), static_cast<int64_t>(*variance)}, {}));
        graphs.buffer_updates[*mean] = graphs.buffers[*mean];
        graphs.buffer_updates[*variance] = graphs.buffers[*variance];
      }
    }
    graphs.forward.nodes.push_back(std::move(node));
  }
  return norms;
}

// Defers all remaining updates, and returns the indices of their buffers.
std::vector<std::size_t> defer_batch_counters(LayerGraphs& graphs,
                                              const std::vector<BufferSpec>& buffers) {
  std::vector<std::size_t> counters;
  const GraphValues updates = std::exchange(graphs.buffer_updates, {});
  for (std::size_t b = 0; b < updates.size(); ++b) {
    if (updates[b] == graphs.buffers[b]) {
      continue;
    }
    if (!buffers[b].name.ends_with("num_batches_tracked")) {
      throw Error(
          ErrorCode::kUnsupported,
          fmt::format("the update of {} cannot be deferred, because it is not that of one batch "
                      "norm with a constant momentum; set batch_norm = \"per_microbatch\"",
                      in_quotes(buffers[b].name)))
          .at_key("train.batch_norm");
    }
    counters.push_back(b);
    graphs.forward.nodes.push_back(make_node(
        "millrace::defer_increment", {graphs.buffers[b], updates[b], static_cast<int64_t>(b)}, {}));
  }
  return counters;
}

void defer_buffer_updates(LayerDefinition& layer) {
  LayerGraphs graphs = layer.graphs(layer.num_inputs);
  const std::vector<DeferredNorm> norms = defer_running_statistics(graphs);
  const std::vector<std::size_t> counters = defer_batch_counters(graphs, layer.buffers);
  layer.graphs = fixed_graphs(std::move(graphs));
  layer.commit = [norms, counters](at::TensorList accumulators, at::TensorList buffers) {
    for (const DeferredNorm& norm : norms) {
      norm.commit(accumulators, buffers);
    }
    for (const std::size_t b : counters) {
      buffers[b].add_(accumulators[b][0].to(buffers[b].scalar_type()));
    }
    for (const at::Tensor& each : accumulators) {
      each.zero_();
    }
  };
}

}  // namespace

void defer_batch_norm(Model& model) {
  if (model.converted == nullptr || model.converted->purpose != ModelPurpose::kTrain) {
    return;
  }
  for (LayerPtr& layer : model.layers) {
    const auto* original = dynamic_cast<const GraphLayer*>(layer.get());
    if (original == nullptr || layer->buffers().empty() || !layer->accumulators().empty()) {
      continue;
    }
    LayerDefinition definition = original->definition();
    for (const BufferSpec& buffer : definition.buffers) {
      BufferSpec accumulator{buffer.name, buffer.shape};
      accumulator.shape.insert(accumulator.shape.begin(), 2);
      definition.accumulators.push_back(std::move(accumulator));
    }
    if (model.converted->whole_batch.empty()) {  // otherwise a step has one forward pass anyway
      defer_buffer_updates(definition);
    }
    layer = make_graph_layer(std::move(definition));
  }
  model.converted->rewrites.emplace_back(&defer_batch_norm);
}

}  // namespace millrace
