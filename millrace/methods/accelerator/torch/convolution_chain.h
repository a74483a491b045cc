// Training passes of a chain of convolutions on real tensors: whole, partitioned and streamed.
//
// Each layer is followed by tanh, and the loss is half the sum of the squared outputs. A linear
// layer is a 1 x 1 convolution.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <vector>

#include "millrace/methods/accelerator/feature_partition.h"

namespace millrace {

// With random float64 values. Each layer's output has the shape of the next one's input.
struct ConvolutionChain {
  ConvolutionChain(std::vector<accelerator::LayerShape> shapes, int64_t samples);

  std::vector<accelerator::LayerShape> layers;
  at::Tensor input;
  std::vector<at::Tensor> weights;
};

struct ChainPass {
  at::Tensor output{};
  std::vector<at::Tensor> gradients{};  // of each weight, then of the input; none in inference
  int64_t peak_elements = 0;            // of the rows that a streamed pass holds at once
};

// The reference: whole layers, differentiated by autograd.
ChainPass whole_chain_pass(const ConvolutionChain& chain);

// Of a chain of one layer. Each slice computes with its own kernels only.
ChainPass partitioned_pass(const ConvolutionChain& chain, accelerator::FeaturePartition partition,
                           const std::vector<accelerator::KernelSlice>& slices);

// A layer computes a row as soon as its inputs exist, and drops the rows that it no longer needs.
ChainPass streamed_pass(const ConvolutionChain& chain, bool training);

// The largest max|a-b| / max|b| over the tensors of `pass`.
double chain_difference(const ChainPass& pass, const ChainPass& reference);

}  // namespace millrace
