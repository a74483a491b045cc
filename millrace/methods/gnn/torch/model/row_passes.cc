#include "millrace/methods/gnn/torch/model/row_passes.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <bit>
#include <cstring>
#include <type_traits>
#include <vector>

#include "millrace/model/internal/native.h"
#include "millrace/model/kernels/philox.h"
#include "millrace/model/ops/cpu/matmul.h"

namespace millrace::internal {
namespace {

// It masks bits, because the compiler would turn a condition into a branch.
template <typename T>
T value_or_zero(T value, bool keeps) {
  using Bits = std::conditional_t<sizeof(T) == sizeof(uint32_t), uint32_t, uint64_t>;
  return std::bit_cast<T>(std::bit_cast<Bits>(value) & -static_cast<Bits>(keeps));
}

template <typename T>
void drop_typed_rows(const T* from, T* to, int64_t width, std::span<const gnn::Node> nodes,
                     const RandomKey& key, DropoutRate rate) {
  const int64_t blocks = (width + DropoutRate::kDrawsPerBlock - 1) / DropoutRate::kDrawsPerBlock;
  const int64_t num_words = blocks * kernels::kWordsPerBlock;
  std::vector<uint32_t> words(num_words);
  std::vector<uint16_t> draws(2 * num_words);
  const auto scale = static_cast<T>(rate.scale);
  for (const gnn::Node node : nodes) {
    kernels::random_words(key, node * num_words, num_words, words.data());
    std::memcpy(draws.data(), words.data(), sizeof(uint32_t) * num_words);
    for (int64_t c = 0; c < width; ++c) {
      to[c] = value_or_zero<T>(from[c] * scale, draws[c] >= rate.bound);
    }
    from += width;
    to += width;
  }
}

// A null `output` stands for no ReLU, and nothing is written to `masked`. Groups of rows are added
// in float64, so that the sums' error does not grow with the number of nodes.
template <typename T>
void mask_and_sum_rows(const T* gradient, const T* output, T* masked, int64_t rows, int64_t width,
                       T* column_sums) {
  constexpr int64_t kGroupRows = 64;
  std::vector<double> total(width);
  std::vector<T> group(width);
  for (int64_t r = 0; r < rows; ++r) {
    const T* row = gradient + r * width;
    if (output != nullptr) {
      for (int64_t c = 0; c < width; ++c) {
        masked[r * width + c] = value_or_zero<T>(row[c], output[r * width + c] > 0);
      }
      row = masked + r * width;
    }
    for (int64_t c = 0; c < width; ++c) {
      group[c] += row[c];
    }
    if ((r + 1) % kGroupRows == 0 || r + 1 == rows) {
      for (int64_t c = 0; c < width; ++c) {
        total[c] += group[c];
        group[c] = 0;
      }
    }
  }
  std::copy(total.begin(), total.end(), column_sums);
}

}  // namespace

void drop_rows(const at::Tensor& input, const at::Tensor& out, std::span<const gnn::Node> nodes,
               const RandomKey& key, DropoutRate rate) {
  MILLRACE_CHECK(input.is_contiguous() && input.size(0) <= std::ssize(nodes));
  with_float_type(input.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    drop_typed_rows<T>(input.const_data_ptr<T>(), out.data_ptr<T>(), input.size(1),
                       nodes.first(input.size(0)), key, rate);
  });
}

PreactivationGradient preactivation_gradient(const at::Tensor& gradient, const at::Tensor& output,
                                             bool relu) {
  MILLRACE_CHECK(gradient.sizes() == output.sizes(), "a gradient of another shape than the output");
  const at::Tensor given = gradient.contiguous();
  const int64_t rows = given.size(0);
  const int64_t width = given.size(1);
  PreactivationGradient result{relu ? new_matrix(rows, width, given) : given,
                               at::empty({width}, given.options())};
  with_float_type(given.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    mask_and_sum_rows<T>(given.const_data_ptr<T>(), relu ? output.const_data_ptr<T>() : nullptr,
                         relu ? result.rows.data_ptr<T>() : nullptr, rows, width,
                         result.column_sums.data_ptr<T>());
  });
  return result;
}

}  // namespace millrace::internal
