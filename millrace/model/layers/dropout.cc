// Dropout after Srivastava et al., "Dropout: A Simple Way to Prevent Neural Networks from
// Overfitting", JMLR 2014, scaled in training as is common today.
#include <ATen/ops/empty_like.h>
#include <ATen/ops/native_dropout_backward.h>
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <bit>
#include <type_traits>
#include <utility>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/philox.h"
#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"
#include "millrace/model/ops/random_words.h"
#include "millrace/model/passes/keyed_dropout.h"

namespace millrace {
namespace {

// Scales the elements whose word, counted from `first_word`, reaches the bound. The others become
// zero. It masks bits, because the compiler would turn a condition into a branch.
template <typename T>
void drop_from_sample(const T* from, T* to, int64_t count, const RandomKey& key, int64_t first_word,
                      uint32_t bound, T scale) {
  using Bits = std::conditional_t<sizeof(T) == sizeof(uint32_t), uint32_t, uint64_t>;
  std::array<uint32_t, 1024> words;
  for (int64_t done = 0; done < count; done += std::ssize(words)) {
    const int64_t size = std::min<int64_t>(std::ssize(words), count - done);
    kernels::random_words(key, first_word + done, size, words.data());
    for (int64_t i = 0; i < size; ++i) {
      const Bits mask = -static_cast<Bits>(words[i] >= bound);
      to[done + i] = std::bit_cast<T>(std::bit_cast<Bits>(from[done + i] * scale) & mask);
    }
  }
}

// The same elements fall for an input and for its gradient. A sample's draws begin with a block
// of their own, so that they do not depend on which samples stand beside it. Returns the output
// and, on a device, the mask.
Tensors drop_elements(const at::Tensor& tensor, double p, const RandomKey& key,
                      int64_t first_place) {
  const at::Tensor source = tensor.contiguous();
  const int64_t samples = source.size(0);
  const int64_t elements = samples == 0 ? 0 : source.numel() / samples;
  const int64_t blocks = (elements + kernels::kWordsPerBlock - 1) / kernels::kWordsPerBlock;
  const auto bound = static_cast<uint32_t>(p * 4294967296.0);
  if (!source.is_cpu()) {
    std::vector<internal::WordSource> rows;
    for (int64_t n = 0; n < samples; ++n) {
      rows.push_back({key, (first_place + n) * blocks});
    }
    const at::Tensor kept =
        internal::RandomWords(rows, elements, source.device()).at_least(bound).view(source.sizes());
    return {at::native_dropout_backward(source, kept, 1.0 / (1.0 - p)), kept};
  }
  at::Tensor out = at::empty_like(source);
  internal::with_float_type(source.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    const T scale = static_cast<T>(1.0 / (1.0 - p));
    const T* from = source.data_ptr<T>();
    T* to = out.data_ptr<T>();
    parallel_ranges(samples, elements, [&](int64_t begin, int64_t end) {
      for (int64_t n = begin; n < end; ++n) {
        const int64_t first_word = (first_place + n) * blocks * kernels::kWordsPerBlock;
        drop_from_sample(from + n * elements, to + n * elements, elements, key, first_word, bound,
                         scale);
      }
    });
  });
  return {out, at::Tensor()};
}

Tensors dropout_with_mask_kernel(const KernelCall& call) {
  const LayerContext& context = call.context;
  const at::Tensor& input = call.tensor(0);
  if (!context.training) {
    return {input, at::Tensor()};
  }
  const double p = call.arguments[1].toDouble();
  const RandomKey key = context.draws(call.arguments[2].toStringRef());
  if (!context.device().is_cpu() && internal::can_fuse_dropout(input, context)) {
    return internal::fused_dropout(input.contiguous(), 1 - p,
                                   key.with(static_cast<uint64_t>(context.first_place)));
  }
  return drop_elements(input, p, key, context.first_place);
}

Tensors dropout_kernel(const KernelCall& call) { return {dropout_with_mask_kernel(call).front()}; }

const InternalOperator kDropoutOperator(
    "millrace::dropout(Tensor self, float p, str site) -> Tensor", &dropout_kernel);
// Replaces it on a device; see the pass save_dropout_masks.
const InternalOperator kDropoutWithMaskOperator(
    "millrace::dropout_with_mask(Tensor self, float p, str site) -> (Tensor, Tensor)",
    &dropout_with_mask_kernel);

LayerGraphs dropout_graphs(const std::string& site, double p) {
  internal::LayerBuilder g;
  const GraphValue y = g.forward("millrace::dropout", {g.input, p, site.c_str()});
  return g.finish(y, g.backward("millrace::dropout", {g.gradient, p, site.c_str()}));
}

}  // namespace

LayerPtr dropout(std::string name, double p) {
  if (!(p >= 0 && p < 1)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (dropout): the probability must be in [0, 1), found {}",
                            name, p));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "dropout", .splits_samples = true};
  layer.outputs = &internal::like_float_input;
  layer.flops = &internal::flop_per_element;
  layer.graphs = [site = layer.name, p](std::size_t) { return dropout_graphs(site, p); };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
