// How FPDeep divides a layer among devices. Each gets a range of the layer's kernels, so two
// neighbours may share a channel.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/methods/accelerator/network.h"

namespace millrace::accelerator {

// The order of the kernels.
enum class FeaturePartition {
  kOutput,  // by output channel: the input is passed along the chain
  kInput,   // by input channel: partial sums are. Only for layers with one group.
};

// Kernels [begin, end) of a layer.
struct KernelSlice {
  int layer = 0;
  int64_t begin = 0;
  int64_t end = 0;
};

// All kernels between a range of input channels and a range of output channels, in one group.
struct KernelBlock {
  int64_t first_input = 0;
  int64_t inputs = 0;
  int64_t first_output = 0;
  int64_t outputs = 0;
};

std::vector<KernelBlock> kernel_blocks(const LayerShape& layer, FeaturePartition partition,
                                       const KernelSlice& slice);

// The elements of a sample that the kernels of a slice read and write.
struct SliceElements {
  int64_t input = 0;
  int64_t output = 0;
};
SliceElements slice_elements(const LayerShape& layer, FeaturePartition partition,
                             const KernelSlice& slice);

}  // namespace millrace::accelerator
