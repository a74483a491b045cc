#include "millrace/model/kernels/rotary.h"

#include "millrace/model/kernels/simd/float_formats.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

template <bool kInterleaved, bool kTransposed>
void rotate_row(const float* x, const float* cos, const float* sin, int64_t pairs,
                float* __restrict out) {
  for (int64_t pair = 0; pair < pairs; ++pair) {
    const int64_t a = kInterleaved ? 2 * pair : pair;
    const int64_t b = a + (kInterleaved ? 1 : pairs);
    out[a] = x[a] * cos[a] + x[b] * (kTransposed ? sin[b] : -sin[a]);
    out[b] = x[b] * cos[b] + x[a] * (kTransposed ? -sin[a] : sin[b]);
  }
}

}  // namespace

void rotate_pairs(const Rotary& rotary, WorkRange range) {
  const auto rotate =
      rotary.interleaved
          ? (rotary.transposed ? &rotate_row<true, true> : &rotate_row<true, false>)
          : (rotary.transposed ? &rotate_row<false, true> : &rotate_row<false, false>);
  const RowBuffer inputs(rotary.format, rotary.sizes[3]);
  const RowBuffer results(rotary.format, rotary.sizes[3]);
  for (int64_t index = range.first; index < range.end(); ++index) {
    const int64_t i = index / rotary.sizes[1];
    const int64_t j = index % rotary.sizes[1];
    for (int64_t k = 0; k < rotary.sizes[2]; ++k) {
      const float* x = inputs.read(rotary.input.data, rotary.input.offset(i, j, k));
      results.write(rotary.output.data, rotary.output.offset(i, j, k), [&](float* out) {
        rotate(x, rotary.cos.row(i, j, k), rotary.sin.row(i, j, k), rotary.sizes[3] / 2, out);
      });
    }
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
