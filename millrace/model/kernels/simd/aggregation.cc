// A strip of an output row stays in registers while all its neighbours are added. Neighbours lie
// anywhere in memory, so those of later edges are prefetched, also across the ends of rows.
#include "millrace/model/kernels/aggregation.h"

#include "millrace/model/kernels/simd/vector.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kStripVectors = 8;
constexpr int64_t kEdgesAhead = 12;

// Columns [first, first + count) of one row. Only the last of its kCount vectors may be partial.
template <int kCount>
void aggregate_strip(const Aggregation<float>& call, int64_t row, int64_t first, int64_t count) {
  constexpr int kLast = kCount - 1;
  const int64_t rest = count - kLast * kLanes;
  std::array<Vector, kCount> sums{};
  const auto add_row = [&](float weight, const float* from) __attribute__((always_inline)) {
    for (int v = 0; v < kLast; ++v) {
      sums[v] += weight * load(from + v * kLanes);
    }
    sums[kLast] += weight * load(from + kLast * kLanes, rest);
  };
  const float* input = call.input + first;
  if (call.addend != nullptr) {
    add_row(call.addend_scale, call.addend + row * call.addend_stride + first);
  }
  if (row < call.self_rows) {
    add_row(call.self_weights[row], input + row * call.input_stride);
  }
  const int64_t last_edge = call.offsets[call.rows] - 1;
  for (int64_t e = call.offsets[row]; e < call.offsets[row + 1]; ++e) {
    const float* ahead =
        input + call.columns[std::min(e + kEdgesAhead, last_edge)] * call.input_stride;
    for (int64_t c = 0; c < kCount * kLanes; c += kLineFloats) {
      __builtin_prefetch(ahead + c);
    }
    add_row(call.weights[e], input + call.columns[e] * call.input_stride);
  }
  const Vector floor = broadcast(call.relu ? 0 : -__builtin_inff());
  float* out = call.out + row * call.out_stride + first;
  for (int v = 0; v < kLast; ++v) {
    store(out + v * kLanes, maximum(floor, sums[v]));
  }
  store(out + kLast * kLanes, maximum(floor, sums[kLast]), rest);
}

// By the number of vectors, from one.
constexpr std::array<decltype(&aggregate_strip<1>), kStripVectors> kStripFunctions = {
    &aggregate_strip<1>, &aggregate_strip<2>, &aggregate_strip<3>, &aggregate_strip<4>,
    &aggregate_strip<5>, &aggregate_strip<6>, &aggregate_strip<7>, &aggregate_strip<8>};

}  // namespace

void aggregate(const Aggregation<float>& call) {
  for (int64_t row = 0; row < call.rows; ++row) {
    for (int64_t first = 0; first < call.width; first += kStripVectors * kLanes) {
      const int64_t count = std::min(kStripVectors * kLanes, call.width - first);
      kStripFunctions[divide_up(count, kLanes) - 1](call, row, first, count);
    }
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
