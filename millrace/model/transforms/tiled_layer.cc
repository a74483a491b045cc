// The unchanged layer runs on a window of the input: the rows that the tile reads, including the
// halo, extended upwards to a multiple of the stride. It pads the window as if it were an image, so
// output rows near an inner edge are wrong. These lie outside the tile, and are cut off. Columns
// are treated alike.
//
// A part of a sequence has graphs of its own. What they compute without tokens is equal on all
// parts, and its gradient is the sum of theirs. So only the first part gets such an output's.
#include "millrace/model/transforms/tiled_layer.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <map>
#include <memory>
#include <string>
#include <utility>

#include "millrace/model/unwritten_sums.h"
#include "millrace/model/whole_parameter.h"

namespace millrace::internal {
namespace {

// Collectives over some ranks of a tensor-parallel group, made of the group's messages. The other
// ranks take no part. Used from the rank's thread.
class SubgroupPeers final : public LayerPeers {
 public:
  // `members` are parts of `group`, which outlives the object. Only a member may call the methods.
  SubgroupPeers(LayerPeers& group, std::vector<int> members)
      : group_(group), members_(std::move(members)) {}

  int parts() const override { return static_cast<int>(members_.size()); }
  int part() const override {
    return static_cast<int>(std::ranges::find(members_, group_.part()) - members_.begin());
  }

  at::Tensor gather(const at::Tensor& own, int64_t dim) override {
    return at::cat(exchange(Tensors(members_.size(), own.contiguous()),
                            std::vector<bool>(members_.size(), true), own.device()),
                   dim);
  }

  // A reduce-scatter and an all-gather.
  at::Tensor sum(at::Tensor own) override {
    if (parts() == group_.parts()) {
      return group_.sum(std::move(own));
    }
    const Tensors pieces = exchange(own.view({-1}).tensor_split(int64_t{parts()}),
                                    std::vector<bool>(members_.size(), true), own.device());
    at::Tensor total = pieces.front().to(at::promoteTypes(own.scalar_type(), at::kFloat));
    for (std::size_t i = 1; i < pieces.size(); ++i) {
      total = total.add(pieces[i]);
    }
    return gather(total.to(own.scalar_type()), 0).view(own.sizes());
  }

  Tensors exchange(const Tensors& outgoing, const std::vector<bool>& incoming,
                   at::Device device) override {
    Tensors sent(static_cast<std::size_t>(group_.parts()));
    std::vector<bool> expected(sent.size());
    for (std::size_t i = 0; i < members_.size(); ++i) {
      sent[members_[i]] = outgoing[i];
      expected[members_[i]] = incoming[i];
    }
    const Tensors received = group_.exchange(sent, expected, device);
    Tensors of_members;
    for (const int member : members_) {
      of_members.push_back(received[member]);
    }
    return of_members;
  }

 private:
  LayerPeers& group_;
  std::vector<int> members_;
};

// Zeros of the sums' shapes, as views of `flat` that start on cache lines.
Tensors zeros_in_one_buffer(const Tensors& sums, at::Tensor& flat) {
  constexpr int64_t kLineElements = 16;
  std::vector<int64_t> offsets = {0};
  at::ScalarType dtype = sums.front().scalar_type();
  for (const at::Tensor& sum : sums) {
    dtype = at::promoteTypes(dtype, sum.scalar_type());
    offsets.push_back(offsets.back() +
                      (sum.numel() + kLineElements - 1) / kLineElements * kLineElements);
  }
  flat = at::zeros({offsets.back()}, sums.front().options().dtype(dtype));
  Tensors views;
  for (std::size_t i = 0; i < sums.size(); ++i) {
    views.push_back(flat.narrow(0, offsets[i], sums[i].numel()).view(sums[i].sizes()));
  }
  return views;
}

// Makes the operators that read other parts' tokens communicate. Mixed precision knows them only by
// their earlier names.
LayerDefinition on_ring(LayerDefinition layer) {
  layer.graphs = [graphs_of = layer.graphs](std::size_t num_inputs) {
    static const std::map<std::string, std::string> names = {
        {"millrace::attention", "millrace::ring_attention"},
        {"millrace::attention_backward", "millrace::ring_attention_backward"},
        {"millrace::sum_over_parts", "millrace::all_reduce"}};
    LayerGraphs graphs = graphs_of(num_inputs);
    for (GraphNode* node : all_nodes(graphs)) {
      if (const auto found = names.find(node->op); found != names.end()) {
        node->op = found->second;
      }
    }
    return graphs;
  };
  return layer;
}

// The range of an image's `count` rows that a range of the output's reads.
RowRange window_range(RowRange output, const RowWindow& window, int64_t count) {
  const auto [size, stride, padding] = window;
  const int64_t first = std::max<int64_t>(0, output.begin * stride - padding);
  return {first / stride * stride, std::min(count, (output.end - 1) * stride - padding + size)};
}

// The range of the output's rows that the layer returns for such a range.
RowRange computed_range(RowRange input, const RowWindow& window) {
  const auto [size, stride, padding] = window;
  const int64_t first = input.begin / stride;
  return {first, first + (input.end - input.begin + 2 * padding - size) / stride + 1};
}

class TiledLayer final : public MultiOutputLayer {
 public:
  TiledLayer(LayerDefinition inner, TiledLayout layout)
      : MultiOutputLayer(inner.name), inner_(std::move(inner)), layout_(std::move(layout)) {}

  const char* kind() const override { return inner_.kind(); }
  std::string tensor_name(const std::string& own) const override { return inner_.tensor_name(own); }
  TensorSpecs outputs(const TensorSpecs& /*inputs*/) const override {
    TensorSpecs specs(layout_.outputs.size());
    std::ranges::transform(layout_.outputs, specs.begin(), &TiledTensor::spec);
    return specs;
  }
  std::vector<BorrowedParameter> borrowed() const override { return inner_.borrowed(); }
  bool runs_on_devices() const override { return true; }
  bool reads_on_host(std::size_t input) const override { return inner_.reads_on_host(input); }

  // Unless all ranks hold a parameter, each has a shard of it, which may be all of it or empty.
  std::vector<ParameterSpec> parameters() const override {
    std::vector<ParameterSpec> own = inner_.parameters();
    for (ParameterSpec& parameter : own) {
      if (layout_.all_hold_weights || parameter.elements() == 0) {
        continue;
      }
      if (!layout_.holds_weights) {
        parameter.shape = std::vector<int64_t>(1);
        parameter.rows = std::vector<RowRange>(1);
        parameter.in_whole = {};
      } else if (ranges_in_whole(parameter).empty()) {
        parameter.in_whole = {0, parameter.elements()};
      }
    }
    return own;
  }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    Tensors windows = inputs.vec();
    for (std::size_t i = 0; i < windows.size(); ++i) {
      if (const TiledInput& input = layout_.inputs[i]; input.has_samples) {
        windows[i] = move_tiles(windows[i], tiles_of(input.held, input.tensor, context),
                                windows_of(context, input), input.tensor.spec, context);
      }
    }
    Tensors results = own_tile(context).empty()
                          ? Tensors(layout_.outputs.size())
                          : forward_tile(context, std::move(windows), weights, saved);
    for (std::size_t k = 0; k < results.size(); ++k) {
      const TiledTensor& output = layout_.outputs[k];
      const bool is_once = layout_.returns_tokens_once && output.token_dim >= 0;
      results[k] =
          move_tiles(results[k], output_tiles(context, output),
                     tiles_of(is_once ? LayerSplit{.ranks = {0}} : layout_.held, output, context),
                     output.spec, context);
    }
    return results;
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    Tensors own(layout_.inputs.size());
    if (!own_tile(context).empty()) {
      SubgroupPeers peers = task_peers(context);
      const Tensors of_outputs = computed_gradients(context, grads, saved);
      own = inner_.backward_input_all(tile_context(context, peers), saved, weights, of_outputs,
                                      need_input_gradient, kept);
    }
    Tensors gradients(need_input_gradient ? layout_.inputs.size() : 0);
    for (std::size_t i = 0; i < gradients.size(); ++i) {
      if (const TiledInput& input = layout_.inputs[i]; input.has_gradient) {
        const TensorSpec& spec = input.tensor.spec;
        gradients[i] = move_tiles(own[i].defined() ? own[i].to(spec.dtype) : own[i],
                                  windows_of(context, input),
                                  tiles_of(input.held, input.tensor, context), spec, context);
      }
    }
    return gradients;
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    if (sums.empty() || !layout_.holds_weights) {
      return;
    }
    SubgroupPeers holders = weight_peers(context);
    at::Tensor flat;
    const Tensors own = holders.parts() == 1 ? sums : zeros_in_one_buffer(sums, flat);
    if (!own_tile(context).empty()) {
      SubgroupPeers peers = task_peers(context);
      inner_.backward_weight(tile_context(context, peers), kept, own);
    }
    if (holders.parts() == 1) {
      return;
    }
    const at::Tensor total = holders.sum(flat);
    for (std::size_t i = 0; i < sums.size(); ++i) {
      UnwrittenSums::write_zeros(sums[i]);
      sums[i].add_(total.narrow(0, own[i].storage_offset(), own[i].numel()).view(own[i].sizes()));
    }
  }

 private:
  bool cuts_images() const { return layout_.split.rows > 1 || layout_.split.columns > 1; }

  // What each task computes.
  GroupTiles task_tiles(const LayerContext& context) const {
    return tiles_of(layout_.split,
                    {layout_.outputs.front().spec, layout_.split.sequence > 1 ? 1 : -1}, context);
  }

  TensorTile own_tile(const LayerContext& context) const {
    return task_tiles(context).tile_of(context.peers->part());
  }

  // Shares of the loss overlap completely, so moving them adds them.
  GroupTiles output_tiles(const LayerContext& context, const TiledTensor& output) const {
    GroupTiles group = tiles_of(layout_.split, output, context);
    for (TensorTile& tile : group.tiles) {
      if (layout_.sums_outputs && !tile.empty()) {
        tile.samples = {0, context.samples};
      }
    }
    return group;
  }

  // The ranks that compute this rank's tile, or the other tokens of its samples.
  SubgroupPeers task_peers(const LayerContext& context) const {
    const LayerSplit& split = layout_.split;
    const int span = split.sequence * split.channels;
    const int first = split.task_of(context.peers->part()) / span * span;
    const int count = split.sequence > 1 ? parts_with_tokens(context.tokens, span) : span;
    std::vector<int> ranks;
    for (int task = first; task < first + count; ++task) {
      ranks.push_back(split.rank_of(task));
    }
    return {*context.peers, std::move(ranks)};
  }

  // The ranks that hold this rank's weights.
  SubgroupPeers weight_peers(const LayerContext& context) const {
    const LayerSplit split = layout_.all_hold_weights && layout_.split.channels == 1
                                 ? LayerSplit{.samples = context.peers->parts()}
                                 : layout_.split;
    const int channel = split.task_of(context.peers->part()) % split.channels;
    std::vector<int> ranks;
    for (int task = channel; task < split.tasks(); task += split.channels) {
      ranks.push_back(split.rank_of(task));
    }
    return {*context.peers, std::move(ranks)};
  }

  // Random draws stay those of the samples' places in the minibatch.
  LayerContext tile_context(const LayerContext& context, LayerPeers& peers) const {
    LayerContext own = context;
    own.first_place += own_tile(context).samples.begin;
    own.peers = &peers;
    return own;
  }

  // A converted layer runs as if the samples were its microbatch.
  void narrow_batch(RowRange samples, Tensors& inputs, Tensors& host_batch) const {
    const int64_t count = samples.end - samples.begin;
    inputs.back() = inputs.back().clone();
    inputs.back().data_ptr<int64_t>()[0] = count;
    for (std::size_t k = 0; k < host_batch.size(); ++k) {
      if (layout_.inputs[inputs.size() - host_batch.size() + k].has_samples) {
        host_batch[k] = host_batch[k].narrow(0, samples.begin, count);
      }
    }
    if (!host_batch.empty()) {
      host_batch.back() = inputs.back();
    }
  }

  // Appends what SequenceLayer::part takes beside the layer's inputs.
  static void add_positions(const TokenShare& tokens, at::Device device, Tensors& inputs) {
    inputs.back() = at::cat({inputs.back(), inputs.back().new_full({1}, tokens.size())});
    const auto [earlier, later] = tokens.ranges();
    const auto options = at::TensorOptions(at::kLong).device(device);
    inputs.push_back(at::cat({at::arange(earlier.begin, earlier.end, options),
                              at::arange(later.begin, later.end, options)}));
  }

  Tensors forward_tile(const LayerContext& context, Tensors windows, const Tensors& weights,
                       Tensors& saved) const {
    const TensorTile tile = own_tile(context);
    SubgroupPeers peers = task_peers(context);
    LayerContext own = tile_context(context, peers);
    if (layout_.is_converted && layout_.split.samples > 1) {
      narrow_batch(tile.samples, windows, own.host_batch);
    }
    if (layout_.split.sequence > 1) {
      add_positions(tile.tokens, context.device(), windows);
    }
    Tensors results = inner_.forward_all(own, windows, weights, saved);
    for (std::size_t k = 0; k < results.size(); ++k) {
      if (cuts_images()) {
        results[k] = tile_part(results[k], computed(context, tile), tile).contiguous();
      }
      results[k] = results[k].to(layout_.outputs[k].spec.dtype);
      if (context.training && layout_.split.sequence > 1) {  // see computed_gradients()
        saved.push_back(results[k].new_zeros({}).expand(results[k].sizes()));
      }
    }
    return results;
  }

  TensorTile window_of(const LayerContext& context, const TensorTile& tile,
                       const TiledInput& input) const {
    if (tile.empty()) {
      return {};
    }
    TensorTile window = whole_tile(input.tensor, context);
    window.samples = tile.samples;
    if (layout_.split.sequence > 1 && window.token_dim >= 0) {
      window.tokens = tile.tokens;
    }
    if (layout_.split.rows > 1 && input.has_rows) {
      window.rows = window_range(tile.rows, layout_.rows, window.rows.end);
    }
    if (layout_.split.columns > 1 && input.has_rows) {
      window.columns = window_range(tile.columns, layout_.columns, window.columns.end);
    }
    return window;
  }

  GroupTiles windows_of(const LayerContext& context, const TiledInput& input) const {
    GroupTiles windows = task_tiles(context);
    for (TensorTile& tile : windows.tiles) {
      tile = window_of(context, tile, input);
    }
    return windows;
  }

  // The part of an image that the layer returns for a non-empty tile's window.
  TensorTile computed(const LayerContext& context, TensorTile tile) const {
    const TensorTile window = window_of(context, tile, layout_.inputs.front());
    if (layout_.split.rows > 1) {
      tile.rows = computed_range(window.rows, layout_.rows);
    }
    if (layout_.split.columns > 1) {
      tile.columns = computed_range(window.columns, layout_.columns);
    }
    return tile;
  }

  // The gradients of what the inner layer returned, which are zero outside the tile. It takes the
  // zeros that forward_tile() has appended to `saved`.
  Tensors computed_gradients(const LayerContext& context, at::TensorList grads,
                             Tensors& saved) const {
    const int self = context.peers->part();
    Tensors own(grads.size());
    if (layout_.split.sequence > 1) {
      std::move(saved.end() - std::ssize(own), saved.end(), own.begin());
      saved.resize(saved.size() - own.size());
    }
    for (std::size_t k = 0; k < grads.size(); ++k) {
      const TiledTensor& output = layout_.outputs[k];
      const TensorTile tile = output_tiles(context, output).tile_of(self);
      if (!grads[k].defined() || tile.empty()) {
        own[k] = grads[k].defined() ? own[k].contiguous() : at::Tensor();
        continue;
      }
      own[k] = tile_part(grads[k], tiles_of(layout_.held, output, context).tile_of(self), tile);
      const TensorTile all = cuts_images() ? computed(context, tile) : tile;
      if (cuts_images() && (own[k].size(2) != all.rows.end - all.rows.begin ||
                            own[k].size(3) != all.columns.end - all.columns.begin)) {
        const at::Tensor padded = zero_tile(all, output.spec, context.device());
        tile_part(padded, all, tile).copy_(own[k]);
        own[k] = padded;
      }
    }
    return own;
  }

  GraphLayer inner_;
  TiledLayout layout_;
};

}  // namespace

LayerPtr tiled_layer(LayerDefinition inner, TiledLayout layout) {
  if (layout.split.sequence > 1) {
    inner = on_ring(std::move(inner));
  }
  return std::make_unique<TiledLayer>(std::move(inner), std::move(layout));
}

}  // namespace millrace::internal
