#include "millrace/methods/accelerator/torch/convolution_chain.h"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/randn.h>
#include <ATen/ops/zeros.h>
#include <ATen/ops/zeros_like.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <tuple>
#include <utility>

#include "millrace/tools/verify/comparison.h"

namespace millrace {
namespace {

using accelerator::KernelBlock;
using accelerator::LayerShape;
using accelerator::SlidingWindow;

struct ChainConvolution {
  ChainConvolution(const SlidingWindow& vertical, const SlidingWindow& horizontal, int64_t count)
      : stride{vertical.stride, horizontal.stride},
        padding{vertical.padding, horizontal.padding},
        dilation{vertical.dilation, horizontal.dilation},
        groups(count) {}

  at::Tensor forward(const at::Tensor& input, const at::Tensor& weight) const {
    return at::convolution(input, weight, std::nullopt, stride, padding, dilation, false, {0, 0},
                           groups);
  }
  // The gradients of the input and of the weight.
  std::pair<at::Tensor, at::Tensor> backward(const at::Tensor& gradient, const at::Tensor& input,
                                             const at::Tensor& weight) const {
    const auto results =
        at::convolution_backward(gradient, input, weight, std::nullopt, stride, padding, dilation,
                                 false, {0, 0}, groups, {true, true, false});
    return {std::get<0>(results), std::get<1>(results)};
  }

  std::vector<int64_t> stride;
  std::vector<int64_t> padding;
  std::vector<int64_t> dilation;
  int64_t groups;
};

at::Tensor gradient_before_tanh(const at::Tensor& gradient, const at::Tensor& result) {
  return gradient.sub(gradient.mul(result).mul(result));
}

ChainPass zero_chain_pass(const ConvolutionChain& chain, bool training) {
  const accelerator::FeatureMap& map = chain.layers.back().output;
  ChainPass pass{
      at::zeros({chain.input.size(0), map.channels, map.height, map.width}, chain.input.options())};
  if (training) {
    for (const at::Tensor& weight : chain.weights) {
      pass.gradients.push_back(at::zeros_like(weight));
    }
    pass.gradients.push_back(at::zeros_like(chain.input));
  }
  return pass;
}

// Streams one sample, and adds its results to `pass`.
class RowStream {
 public:
  RowStream(const ConvolutionChain& chain, int64_t sample, ChainPass& pass)
      : chain_(chain), sample_(sample), pass_(pass), stages_(chain.layers.size()) {}

  void run() {
    for (int64_t row = 0; row < chain_.input.size(2); ++row) {
      receive_input(0, row_of(chain_.input, row));
    }
  }

 private:
  struct Buffers {
    std::map<int64_t, at::Tensor> inputs;     // by row
    std::map<int64_t, at::Tensor> gradients;  // partial sums, by input row
    int64_t received = 0;                     // input rows
    int64_t computed = 0;                     // output rows
    int64_t differentiated = 0;               // output rows
  };

  bool training() const { return !pass_.gradients.empty(); }

  at::Tensor row_of(const at::Tensor& tensor, int64_t row) const {
    return tensor.narrow(0, sample_, 1).narrow(2, row, 1);
  }

  // The input row under row `k` of the kernel. It lies outside of the input where that is padded.
  int64_t input_row(std::size_t l, int64_t output_row, int64_t k) const {
    const SlidingWindow& window = chain_.layers[l].vertical;
    return output_row * window.stride - window.padding + k * window.dilation;
  }

  bool has_row(std::size_t l, int64_t row) const {
    return row >= 0 && row < chain_.layers[l].input.height;
  }

  at::Tensor window_of(std::size_t l, int64_t output_row) const {
    const LayerShape& layer = chain_.layers[l];
    at::Tensor window = at::zeros({1, layer.input.channels, layer.vertical.size, layer.input.width},
                                  chain_.input.options());
    for (int64_t k = 0; k < layer.vertical.size; ++k) {
      if (const int64_t row = input_row(l, output_row, k); has_row(l, row)) {
        window.narrow(2, k, 1).copy_(stages_[l].inputs.at(row));
      }
    }
    return window;
  }

  ChainConvolution row_convolution(std::size_t l) const {
    return {SlidingWindow(), chain_.layers[l].horizontal, chain_.layers[l].groups};
  }

  void receive_input(std::size_t l, const at::Tensor& input) {
    const LayerShape& layer = chain_.layers[l];
    Buffers& stage = stages_[l];
    stage.inputs[stage.received++] = input;
    note_peak();
    while (stage.computed < layer.output.height &&
           (stage.received == layer.input.height ||
            input_row(l, stage.computed, layer.vertical.size - 1) < stage.received)) {
      const int64_t row = stage.computed++;
      const at::Tensor output =
          row_convolution(l).forward(window_of(l, row), chain_.weights[l]).tanh();
      if (l + 1 < stages_.size()) {
        receive_input(l + 1, output);
        continue;
      }
      row_of(pass_.output, row).copy_(output);
      if (training()) {
        receive_gradient(l, gradient_before_tanh(output, output));
      }
    }
    release_rows(l);
  }

  void receive_gradient(std::size_t l, const at::Tensor& gradient) {
    Buffers& stage = stages_[l];
    const int64_t output_row = stage.differentiated++;
    const auto [of_window, of_weight] =
        row_convolution(l).backward(gradient, window_of(l, output_row), chain_.weights[l]);
    pass_.gradients[l].add_(of_weight);
    for (int64_t k = 0; k < of_window.size(2); ++k) {
      if (const int64_t row = input_row(l, output_row, k); has_row(l, row)) {
        gradient_of_row(l, row).add_(of_window.narrow(2, k, 1));
      }
    }
    note_peak();
    release_rows(l);
  }

  at::Tensor gradient_of_row(std::size_t l, int64_t row) {
    at::Tensor& sum = stages_[l].gradients[row];
    if (!sum.defined()) {
      sum = at::zeros_like(stages_[l].inputs.at(row));
    }
    return sum;
  }

  // Drops the rows above the next window. In training their gradients are complete, and go back.
  void release_rows(std::size_t l) {
    Buffers& stage = stages_[l];
    const int64_t next = training() ? stage.differentiated : stage.computed;
    const int64_t end =
        next < chain_.layers[l].output.height ? input_row(l, next, 0) : stage.received;
    while (!stage.inputs.empty() && stage.inputs.begin()->first < end) {
      const int64_t row = stage.inputs.begin()->first;
      if (training() && l == 0) {
        row_of(pass_.gradients.back(), row).copy_(gradient_of_row(l, row));
      } else if (training()) {
        receive_gradient(l - 1,
                         gradient_before_tanh(gradient_of_row(l, row), stage.inputs.at(row)));
      }
      stage.inputs.erase(row);
      stage.gradients.erase(row);
    }
  }

  void note_peak() {
    int64_t elements = 0;
    for (std::size_t l = 0; l < stages_.size(); ++l) {
      const accelerator::FeatureMap& map = chain_.layers[l].input;
      elements += (std::ssize(stages_[l].inputs) + std::ssize(stages_[l].gradients)) *
                  map.channels * map.width;
    }
    pass_.peak_elements = std::max(pass_.peak_elements, elements);
  }

  const ConvolutionChain& chain_;
  int64_t sample_;
  ChainPass& pass_;
  std::vector<Buffers> stages_;
};

// A block's parts of tensors that have the shapes of its layer's input, output and weight.
struct KernelBlockViews {
  KernelBlock block;

  at::Tensor input(const at::Tensor& whole) const {
    return whole.narrow(1, block.first_input, block.inputs);
  }
  at::Tensor output(const at::Tensor& whole) const {
    return whole.narrow(1, block.first_output, block.outputs);
  }
  at::Tensor weight(const at::Tensor& whole) const {
    return whole.narrow(0, block.first_output, block.outputs)
        .narrow(1, block.first_input % whole.size(1), block.inputs);
  }
};

}  // namespace

ConvolutionChain::ConvolutionChain(std::vector<LayerShape> shapes, int64_t samples)
    : layers(std::move(shapes)) {
  const at::Generator generator = at::detail::createCPUGenerator(1);
  const auto normal = [&generator](const std::vector<int64_t>& shape) {
    return at::randn(shape, generator, at::TensorOptions().dtype(at::kDouble));
  };
  const accelerator::FeatureMap& map = layers.front().input;
  input = normal({samples, map.channels, map.height, map.width});
  for (const LayerShape& layer : layers) {
    const int64_t inputs = layer.input.channels / layer.groups;
    weights.push_back(
        normal({layer.output.channels, inputs, layer.vertical.size, layer.horizontal.size})
            .div(std::sqrt(static_cast<double>(inputs * layer.kernel_area()))));
  }
}

ChainPass whole_chain_pass(const ConvolutionChain& chain) {
  const at::AutoGradMode with_autograd(true);
  std::vector<at::Tensor> leaves = chain.weights;
  leaves.push_back(chain.input);
  for (at::Tensor& leaf : leaves) {
    leaf = leaf.detach();
    leaf.requires_grad_(true);
  }
  at::Tensor features = leaves.back();
  for (std::size_t l = 0; l < chain.layers.size(); ++l) {
    const LayerShape& layer = chain.layers[l];
    const ChainConvolution convolution(layer.vertical, layer.horizontal, layer.groups);
    features = convolution.forward(features, leaves[l]).tanh();
  }
  features.mul(features).sum().mul(0.5).backward();
  ChainPass pass{features.detach()};
  for (const at::Tensor& leaf : leaves) {
    pass.gradients.push_back(leaf.grad());
  }
  return pass;
}

ChainPass partitioned_pass(const ConvolutionChain& chain, accelerator::FeaturePartition partition,
                           const std::vector<accelerator::KernelSlice>& slices) {
  const LayerShape& layer = chain.layers.front();
  const at::Tensor& weight = chain.weights.front();
  const ChainConvolution convolution(layer.vertical, layer.horizontal, 1);
  std::vector<KernelBlockViews> parts;
  for (const accelerator::KernelSlice& slice : slices) {
    for (const KernelBlock& block : kernel_blocks(layer, partition, slice)) {
      parts.push_back({block});
    }
  }
  ChainPass pass = zero_chain_pass(chain, true);
  for (const KernelBlockViews& part : parts) {
    part.output(pass.output)
        .add_(convolution.forward(part.input(chain.input), part.weight(weight)));
  }
  pass.output = pass.output.tanh();
  const at::Tensor gradient = gradient_before_tanh(pass.output, pass.output);
  for (const KernelBlockViews& part : parts) {
    const auto [of_input, of_weight] = convolution.backward(part.output(gradient).contiguous(),
                                                            part.input(chain.input).contiguous(),
                                                            part.weight(weight).contiguous());
    part.weight(pass.gradients.front()).add_(of_weight);
    part.input(pass.gradients.back()).add_(of_input);
  }
  return pass;
}

ChainPass streamed_pass(const ConvolutionChain& chain, bool training) {
  ChainPass pass = zero_chain_pass(chain, training);
  for (int64_t sample = 0; sample < chain.input.size(0); ++sample) {
    RowStream(chain, sample, pass).run();
  }
  return pass;
}

double chain_difference(const ChainPass& pass, const ChainPass& reference) {
  double largest = internal::relative_difference(pass.output, reference.output);
  for (std::size_t i = 0; i < pass.gradients.size(); ++i) {
    largest = std::max(largest,
                       internal::relative_difference(pass.gradients[i], reference.gradients.at(i)));
  }
  return largest;
}

}  // namespace millrace
