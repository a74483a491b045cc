#include "millrace/methods/accelerator/feature_partition.h"

#include <algorithm>

namespace millrace::accelerator {
namespace {

// How many runs of `length` consecutive kernels the slice touches.
int64_t kernel_runs(const KernelSlice& slice, int64_t length) {
  return slice.begin == slice.end ? 0 : (slice.end - 1) / length - slice.begin / length + 1;
}

}  // namespace

std::vector<KernelBlock> kernel_blocks(const LayerShape& layer, FeaturePartition partition,
                                       const KernelSlice& slice) {
  const bool by_output = partition == FeaturePartition::kOutput;
  const int64_t per_channel =
      by_output ? layer.input.channels / layer.groups : layer.output.channels;
  const int64_t per_group = layer.kernels() / layer.groups;
  std::vector<KernelBlock> blocks;
  for (int64_t kernel = slice.begin; kernel < slice.end;) {
    const int64_t group = kernel / per_group;
    const int64_t left = std::min(slice.end, (group + 1) * per_group) - kernel;
    const int64_t channel = kernel / per_channel;
    const int64_t offset = kernel % per_channel;
    const int64_t count = std::min(left, per_channel - offset);
    const int64_t channels = count == per_channel ? left / per_channel : 1;
    blocks.push_back(by_output ? KernelBlock{group * per_channel + offset, count, channel, channels}
                               : KernelBlock{channel, channels, offset, count});
    kernel += channels * count;
  }
  return blocks;
}

SliceElements slice_elements(const LayerShape& layer, FeaturePartition partition,
                             const KernelSlice& slice) {
  const int64_t kernels = slice.end - slice.begin;
  int64_t inputs = kernel_runs(slice, layer.output.channels);
  int64_t outputs = std::min(kernels, layer.output.channels);
  if (partition == FeaturePartition::kOutput) {
    const int64_t fan_in = layer.input.channels / layer.groups;
    inputs = std::min(kernels, fan_in * kernel_runs(slice, layer.kernels() / layer.groups));
    outputs = kernel_runs(slice, fan_in);
  }
  return {layer.input_elements() / layer.input.channels * inputs, layer.positions() * outputs};
}

}  // namespace millrace::accelerator
