// The kernels on several threads. Each thread computes its own part of the result, and no sum is
// divided, so the bits are those of one thread.
#pragma once

#include <cstdint>
#include <functional>
#include <span>

#include "millrace/model/kernels/attention.h"
#include "millrace/model/kernels/convolution.h"
#include "millrace/model/kernels/matmul.h"
#include "millrace/model/kernels/pointwise.h"
#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

// Columns of a product, in whole panels of every instruction set.
Work product_columns(const ProductSize& size);

// By rows or columns, whichever are more.
void parallel_matmul(const Threads& threads, const Matmul& product,
                     InstructionSet set = instruction_sets().back());

// By samples. Channels-last images may have groups, and are divided by channels if the weight is
// the larger operand. `kernel` is a depthwise one exactly if depthwise_applies().
void parallel_conv_forward(const Threads& threads, const std::function<ConvForward>& kernel,
                           const ConvShape& shape, const float* input, const float* weight,
                           const float* bias, float* output);
void parallel_conv_input_gradient(const Threads& threads,
                                  const std::function<ConvInputGradient>& kernel,
                                  const ConvShape& shape, const float* gradient,
                                  const float* weight, float* input_gradient);
// By output channels. A small weight of large channels-last images gets partial sums over ranges of
// samples instead, which depend only on the shape.
void parallel_conv_weight_gradient(const Threads& threads,
                                   const std::function<ConvWeightGradient>& kernel,
                                   const ConvShape& shape, const float* input,
                                   const float* gradient, float* sum);

// By samples and key heads.
void parallel_attention_forward(const Threads& threads, const Attention& attention,
                                const Heads<float>& output, float* log_sums);
void parallel_attention_backward(const Threads& threads, const Attention& attention,
                                 const Heads<const float>& output, const float* log_sums,
                                 const AttentionGradients& gradients);

void parallel_pointwise(const Threads& threads, std::span<const PointwiseValue> program,
                        int64_t count);

}  // namespace millrace::kernels
