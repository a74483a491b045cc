#include "millrace/methods/accelerator/torch/mapping_check.h"

#include <algorithm>
#include <functional>
#include <utility>
#include <vector>

#include "millrace/methods/accelerator/torch/convolution_chain.h"

namespace millrace {
namespace {

using LayerShapes = std::vector<accelerator::LayerShape>;

void compare_with_whole_layers(LayerShapes layers,
                               const std::function<ChainPass(const ConvolutionChain&)>& compute,
                               MappingCheck& check) {
  constexpr int64_t kMostWeights = int64_t{1} << 24;  // several float64 copies are in memory
  if (std::ranges::any_of(layers,
                          [](const auto& layer) { return layer.weights() > kMostWeights; })) {
    ++check.skipped;
    return;
  }
  const ConvolutionChain chain(std::move(layers), 1);
  check.difference =
      std::max(check.difference, chain_difference(compute(chain), whole_chain_pass(chain)));
  ++check.computations;
}

// Cuts layers [first, end) into chains, which end at branches and changes of shape.
std::vector<LayerShapes> direct_chains(const accelerator::Network& network, int first, int end,
                                       int longest) {
  std::vector<LayerShapes> chains;
  for (int l = first; l < end; ++l) {
    const accelerator::LayerShape& layer = network.layers[l];
    if (l == first || layer.source != l - 1 || chains.back().back().output != layer.input ||
        std::ssize(chains.back()) == longest) {
      chains.emplace_back();
    }
    chains.back().push_back(layer);
  }
  return chains;
}

}  // namespace

MappingCheck check_mapping(const accelerator::Network& network,
                           const accelerator::FpdeepMapping& mapping) {
  std::vector<std::vector<accelerator::KernelSlice>> slices(network.layers.size());
  for (const accelerator::FpgaDevice& device : mapping.devices) {
    for (const accelerator::KernelSlice& slice : device.slices) {
      slices[slice.layer].push_back(slice);
    }
  }
  MappingCheck check;
  for (std::size_t l = 0; l < slices.size(); ++l) {
    const auto partitioned = [&](const ConvolutionChain& chain) {
      return partitioned_pass(chain, mapping.layers[l].partition, slices[l]);
    };
    if (slices[l].size() > 1) {
      compare_with_whole_layers(LayerShapes(1, network.layers[l]), partitioned, check);
    }
  }
  const auto streamed = [](const ConvolutionChain& chain) { return streamed_pass(chain, true); };
  for (LayerShapes& layers : direct_chains(network, 0, static_cast<int>(slices.size()), 4)) {
    compare_with_whole_layers(std::move(layers), streamed, check);
  }
  return check;
}

MappingCheck check_mapping(const accelerator::Network& network,
                           const accelerator::SegmentMapping& mapping) {
  const auto tiled = [](const ConvolutionChain& chain) { return streamed_pass(chain, false); };
  MappingCheck check;
  for (const accelerator::PipelineSegment& segment : mapping.segments) {
    if (segment.depth() == 1) {
      continue;
    }
    for (LayerShapes& layers :
         direct_chains(network, segment.first, segment.end, segment.depth())) {
      compare_with_whole_layers(std::move(layers), tiled, check);
    }
  }
  return check;
}

}  // namespace millrace
