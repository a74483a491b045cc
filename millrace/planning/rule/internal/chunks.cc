#include "millrace/planning/rule/internal/chunks.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>

#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/internal/choose.h"

namespace millrace::internal {
namespace {

// `other`, of the dtype that `values` is a span of, from element `at` on.
template <class Span>
auto* beside(Span /*values*/, const Vector& other, int64_t at) {
  return static_cast<typename Span::element_type*>(other.data) + at;
}

// Every eighth element has a sum of its own, so that no addition waits for the one before it.
template <class T>
double sum_of_magnitudes(const T* values, int64_t size) {
  constexpr int64_t kLanes = 8;
  std::array<double, kLanes> sums{};
  const int64_t whole = size / kLanes * kLanes;
  for (int64_t i = 0; i < whole; i += kLanes) {
    for (int64_t lane = 0; lane < kLanes; ++lane) {
      sums[static_cast<std::size_t>(lane)] += std::abs(static_cast<double>(values[i + lane]));
    }
  }
  for (int64_t i = whole; i < size; ++i) {
    sums[0] += std::abs(static_cast<double>(values[i]));
  }
  return std::accumulate(sums.begin(), sums.end(), 0.0);
}

}  // namespace

Range Chunks::range(int64_t index) const {
  return {index * chunk, std::min((index + 1) * chunk, num_elements)};
}

double share_of_update(double density, int64_t warmup, int64_t ramp, int64_t update) {
  if (update < warmup) {
    return 1;
  }
  if (update >= warmup + ramp) {
    return density;
  }
  const auto down = static_cast<double>(update - warmup + 1);
  return 1 - (1 - density) * down / static_cast<double>(ramp + 1);
}

int64_t num_chunks_sent(double share, int64_t count) {
  const double exact = share * static_cast<double>(count);
  return std::min(count, static_cast<int64_t>(std::ceil(exact * (1 - 1e-12))));
}

std::vector<uint32_t> largest_chunks(const Vector& norms, int64_t num) {
  if (norms.data == nullptr) {
    return first_indices(num);
  }
  std::vector<double> scores;
  visit(norms, [&](auto values) { scores.assign(values.begin(), values.end()); });
  return highest(scores, num);
}

void set_chunk_norm(const Chunks& chunks, int64_t index, const Vector& values, Vector& norms) {
  visit(values, [&](auto all) {
    const Range range = chunks.range(index);
    *beside(all, norms, index) = static_cast<typename decltype(all)::element_type>(
        sum_of_magnitudes(all.data() + range.begin, range.size()));
  });
}

void add_to_carry(const CarryFactors& factors, Range range, Vector& carry, Vector& gradient,
                  const Vector& weights) {
  visit(carry, [&](auto all) {
    using T = typename decltype(all)::element_type;
    T* c = beside(all, carry, 0);
    T* g = beside(all, gradient, 0);
    const T* w = beside(all, weights, 0);
    const T keep = static_cast<T>(factors.carry);
    const T scale = static_cast<T>(factors.gradient);
    const T decay = static_cast<T>(factors.weights);
    for (int64_t i = range.begin; i < range.end; ++i) {
      c[i] = keep * c[i] + (scale * g[i] + decay * w[i]);
      g[i] = 0;
    }
  });
}

void move_out(Vector& from, Range range, Vector& to, int64_t at) {
  visit(from, [&](auto all) {
    auto* source = beside(all, from, range.begin);
    std::copy_n(source, range.size(), beside(all, to, at));
    std::fill_n(source, range.size(), 0);
  });
}

void apply_momentum(const MomentumStep& step, Range range, Vector& weights, Vector& velocity,
                    const Vector& packed, int64_t at) {
  visit(weights, [&](auto all) {
    using T = typename decltype(all)::element_type;
    T* w = beside(all, weights, range.begin);
    T* u = beside(all, velocity, range.begin);
    const T* g = beside(all, packed, at);
    const T momentum = static_cast<T>(step.momentum);
    const T lr = static_cast<T>(step.lr);
    const T scale = static_cast<T>(step.gradient_scale);
    for (int64_t i = 0; i < range.size(); ++i) {
      u[i] = momentum * u[i] + scale * g[i];
      w[i] -= lr * u[i];
    }
  });
}

}  // namespace millrace::internal
