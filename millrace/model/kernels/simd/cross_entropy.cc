#include "millrace/model/kernels/cross_entropy.h"

#include <cmath>

#include "millrace/model/kernels/simd/math.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// With minus infinity beyond `count`.
Vector load_logits(const float* logits, int64_t count) {
  if (count >= kLanes) {
    return load(logits);
  }
  return lane_numbers() < static_cast<int32_t>(count) ? load(logits, count)
                                                      : broadcast(-__builtin_inff());
}

float top_logit(const float* logits, int64_t count) {
  Vector top = broadcast(-__builtin_inff());
  for (int64_t i = 0; i < count; i += kLanes) {
    top = maximum(top, load_logits(logits + i, count - i));
  }
  return maximum_of_lanes(top);
}

// Blocks are added in float64, so that the error does not grow with the number of classes.
double sum_of_exponentials(const float* logits, int64_t count, float top) {
  constexpr int64_t kBlock = 64 * kLanes;
  double sum = 0;
  for (int64_t first = 0; first < count; first += kBlock) {
    Vector block{};
    for (int64_t i = first; i < std::min(count, first + kBlock); i += kLanes) {
      block += exp(load_logits(logits + i, count - i) - top);
    }
    sum += sum_of_lanes(block);
  }
  return sum;
}

double target_below_top(const LogitRow& row, float top) {
  return static_cast<double>(row.logits[row.target]) - top;
}

}  // namespace

RowLoss cross_entropy_loss(const LogitRow& row) {
  const float top = top_logit(row.logits, row.classes);
  const int64_t next = row.target + 1;
  const double others = sum_of_exponentials(row.logits, row.target, top) +
                        sum_of_exponentials(row.logits + next, row.classes - next, top);
  const double own = target_below_top(row, top);
  return {std::log(others + std::exp(own)) - own, {top, static_cast<float>(others)}};
}

void cross_entropy_gradient(const LogitRow& row, SoftmaxSums sums, double scale, float* out) {
  const double factor = scale / (sums.others + std::exp(target_below_top(row, sums.top)));
  const Vector factors = broadcast(static_cast<float>(factor));
  for (int64_t i = 0; i < row.classes; i += kLanes) {
    const int64_t rest = row.classes - i;
    store(out + i, exp(load_logits(row.logits + i, rest) - sums.top) * factors, rest);
  }
  out[row.target] = static_cast<float>(-sums.others * factor);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
