// The unchanged layer runs on a window of the input: the rows that the tile reads, including the
// halo, extended upwards to a multiple of the stride. It pads the window as if it were an image, so
// output rows near an inner edge are wrong. These lie outside the tile, and are cut off.
#include "millrace/model/transforms/tiled_layer.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <memory>
#include <utility>

#include "millrace/model/transforms/tiles.h"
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
  for (const at::Tensor& sum : sums) {
    offsets.push_back(offsets.back() +
                      (sum.numel() + kLineElements - 1) / kLineElements * kLineElements);
  }
  flat = at::zeros({offsets.back()}, sums.front().options());
  Tensors views;
  for (std::size_t i = 0; i < sums.size(); ++i) {
    views.push_back(flat.narrow(0, offsets[i], sums[i].numel()).view(sums[i].sizes()));
  }
  return views;
}

class TiledLayer final : public MultiOutputLayer {
 public:
  TiledLayer(LayerDefinition inner, TiledLayout layout)
      : MultiOutputLayer(inner.name), inner_(std::move(inner)), layout_(std::move(layout)) {}

  const char* kind() const override { return inner_.kind(); }
  std::string tensor_name(const std::string& own) const override { return inner_.tensor_name(own); }
  TensorSpecs outputs(const TensorSpecs& /*inputs*/) const override { return layout_.outputs; }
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
        windows[i] = move_tiles(windows[i], tiles(context, input.held, input.spec),
                                windows_of(context, input), input.spec, context);
      }
    }
    Tensors results = own_tile(context).empty()
                          ? Tensors(layout_.outputs.size())
                          : forward_tile(context, std::move(windows), weights, saved);
    for (std::size_t k = 0; k < results.size(); ++k) {
      const TensorSpec& spec = layout_.outputs[k];
      results[k] = move_tiles(results[k], output_tiles(context, spec),
                              tiles(context, layout_.held, spec), spec, context);
    }
    return results;
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    Tensors own(layout_.inputs.size());
    if (!own_tile(context).empty()) {
      SubgroupPeers peers = channel_peers(context);
      own =
          inner_.backward_input_all(tile_context(context, peers), saved, weights,
                                    computed_gradients(context, grads), need_input_gradient, kept);
    }
    Tensors gradients(need_input_gradient ? layout_.inputs.size() : 0);
    for (std::size_t i = 0; i < gradients.size(); ++i) {
      if (const TiledInput& input = layout_.inputs[i]; input.has_gradient) {
        gradients[i] = move_tiles(own[i].defined() ? own[i].to(input.spec.dtype) : own[i],
                                  windows_of(context, input),
                                  tiles(context, input.held, input.spec), input.spec, context);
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
      SubgroupPeers peers = channel_peers(context);
      inner_.backward_weight(tile_context(context, peers), kept, own);
    }
    if (holders.parts() == 1) {
      return;
    }
    const at::Tensor total = holders.sum(flat);
    for (std::size_t i = 0; i < sums.size(); ++i) {
      sums[i].add_(total.narrow(0, own[i].storage_offset(), own[i].numel()).view(own[i].sizes()));
    }
  }

 private:
  static GroupTiles tiles(const LayerContext& context, const LayerSplit& split,
                          const TensorSpec& spec) {
    return tiles_of(split, context.samples, spec, context.peers->parts());
  }

  TensorTile own_tile(const LayerContext& context) const {
    return tiles(context, layout_.split, layout_.outputs.front()).tile_of(context.peers->part());
  }

  // Shares of the loss overlap completely, so moving them adds them.
  GroupTiles output_tiles(const LayerContext& context, const TensorSpec& spec) const {
    GroupTiles group = tiles(context, layout_.split, spec);
    for (TensorTile& tile : group.tiles) {
      if (layout_.sums_outputs && !tile.empty()) {
        tile.samples = {0, context.samples};
      }
    }
    return group;
  }

  // The ranks that compute this rank's tile.
  SubgroupPeers channel_peers(const LayerContext& context) const {
    const LayerSplit& split = layout_.split;
    const int first = split.task_of(context.peers->part()) / split.channels * split.channels;
    std::vector<int> ranks;
    for (int task = first; task < first + split.channels; ++task) {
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

  Tensors forward_tile(const LayerContext& context, Tensors windows, const Tensors& weights,
                       Tensors& saved) const {
    const TensorTile tile = own_tile(context);
    SubgroupPeers peers = channel_peers(context);
    LayerContext own = tile_context(context, peers);
    if (layout_.is_converted && layout_.split.samples > 1) {
      narrow_batch(tile.samples, windows, own.host_batch);
    }
    Tensors results = inner_.forward_all(own, windows, weights, saved);
    for (std::size_t k = 0; k < results.size(); ++k) {
      if (layout_.split.rows > 1) {
        results[k] = tile_view(results[k], computed(tile), tile).contiguous();
      }
      results[k] = results[k].to(layout_.outputs[k].dtype);
    }
    return results;
  }

  TensorTile window_of(const TensorTile& tile, const TiledInput& input) const {
    const int64_t rows = image_rows(input.spec);
    if (tile.empty()) {
      return {};
    }
    if (layout_.split.rows == 1 || !input.has_rows) {
      return {tile.samples, {0, rows}};
    }
    const auto [size, stride, padding] = layout_.window;
    const int64_t first = std::max<int64_t>(0, tile.rows.begin * stride - padding);
    return {
        tile.samples,
        {first / stride * stride, std::min(rows, (tile.rows.end - 1) * stride - padding + size)}};
  }

  GroupTiles windows_of(const LayerContext& context, const TiledInput& input) const {
    GroupTiles windows = tiles(context, layout_.split, layout_.outputs.front());
    for (TensorTile& tile : windows.tiles) {
      tile = window_of(tile, input);
    }
    return windows;
  }

  // If rows are split: the part of the output that the layer returns for a non-empty tile's window.
  TensorTile computed(const TensorTile& tile) const {
    const auto [size, stride, padding] = layout_.window;
    const RowRange rows = window_of(tile, layout_.inputs.front()).rows;
    const int64_t first = rows.begin / stride;
    return {tile.samples,
            {first, first + (rows.end - rows.begin + 2 * padding - size) / stride + 1}};
  }

  // The gradients of what the inner layer returned, which are zero outside the tile.
  Tensors computed_gradients(const LayerContext& context, at::TensorList grads) const {
    const int self = context.peers->part();
    Tensors own(grads.size());
    for (std::size_t k = 0; k < grads.size(); ++k) {
      if (!grads[k].defined()) {
        continue;
      }
      const TensorSpec& spec = layout_.outputs[k];
      const TensorTile tile = output_tiles(context, spec).tile_of(self);
      own[k] = tile_view(grads[k], tiles(context, layout_.held, spec).tile_of(self), tile);
      const TensorTile all = layout_.split.rows > 1 ? computed(tile) : tile;
      if (all.rows.begin != tile.rows.begin || all.rows.end != tile.rows.end) {
        const at::Tensor padded = zero_tile(all, spec, context.device());
        tile_view(padded, all, tile).copy_(own[k]);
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
  return std::make_unique<TiledLayer>(std::move(inner), std::move(layout));
}

}  // namespace millrace::internal
