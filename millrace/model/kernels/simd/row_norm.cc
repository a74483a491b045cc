#include "millrace/model/kernels/row_norm.h"

#include <cmath>
#include <vector>

#include "millrace/model/kernels/simd/float_formats.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// Of `term(j, count)` over a row. Long rows are summed in pieces, which bounds the rounding error.
template <typename Term>
[[gnu::always_inline]] inline float row_mean(int64_t width, const Term& term) {
  constexpr int64_t kPiece = 2048;
  double total = 0;
  for (int64_t j = 0; j < width;) {
    const int64_t end = std::min(width, j + kPiece);
    Vector sums{};
    for (; j + 4 * kLanes <= end; j += 4 * kLanes) {
      sums += (term(j, kLanes) + term(j + kLanes, kLanes)) +
              (term(j + 2 * kLanes, kLanes) + term(j + 3 * kLanes, kLanes));
    }
    for (; j < end; j += kLanes) {
      sums += lane_numbers() < static_cast<int32_t>(end - j) ? term(j, end - j) : Vector{};
    }
    total += sum_of_lanes(sums);
  }
  return static_cast<float>(total / static_cast<double>(width));
}

Vector load_or(const float* row, int64_t j, int64_t count, float absent) {
  return row == nullptr ? broadcast(absent) : load(row + j, count);
}

// Sums `term(i, j, count)` over the rows: a few at a time in float32, and those sums in float64.
template <typename Term>
void sum_rows(int64_t rows, WorkRange columns, float* out, const Term& term) {
  constexpr int64_t kRowsAtOnce = 64;
  std::vector<double> totals(columns.count);
  const Scratch scratch(round_up(columns.count, kLanes));
  float* sums = scratch.data();
  for (int64_t first = 0; first < rows; first += kRowsAtOnce) {
    std::fill_n(sums, round_up(columns.count, kLanes), 0.0F);
    for (int64_t i = first; i < std::min(rows, first + kRowsAtOnce); ++i) {
      for_vectors(columns.count, [&](int64_t j, int64_t count) {
        store(sums + j, load(sums + j) + term(i, columns.first + j, count));
      });
    }
    for (int64_t j = 0; j < columns.count; ++j) {
      totals[j] += sums[j];
    }
  }
  std::copy(totals.begin(), totals.end(), out + columns.first);
}

}  // namespace

void row_norm_forward(const RowNorm& norm, const float* bias, float epsilon, void* output,
                      WorkRange rows) {
  const int64_t width = norm.width;
  const RowBuffer inputs(norm.format, width);
  const RowBuffer results(norm.format, width);
  for (int64_t i = rows.first; i < rows.end(); ++i) {
    const float* x = inputs.read(norm.input, i * width);
    float mean = 0;
    const auto centred = [&](int64_t j, int64_t count) { return load(x + j, count) - mean; };
    if (norm.means != nullptr) {
      mean = row_mean(width, centred);
      mean += row_mean(width, centred);  // so that a constant row becomes exactly zero
      norm.means[i] = mean;
    }
    const float variance = row_mean(
        width, [&](int64_t j, int64_t count) { return centred(j, count) * centred(j, count); });
    const float inverse = norm.inverse_deviations[i] = 1 / std::sqrt(variance + epsilon);
    results.write(output, i * width, [&](float* out) {
      for_vectors(width, [&](int64_t j, int64_t count) {
        const Vector scaled = centred(j, count) * inverse * load_or(norm.weight, j, count, 1);
        store(out + j, scaled + load_or(bias, j, count, 0), count);
      });
    });
  }
}

void row_norm_backward(const RowNorm& norm, const void* gradient, void* input_gradient,
                       WorkRange rows) {
  const int64_t width = norm.width;
  const RowBuffer inputs(norm.format, width);
  const RowBuffer gradients(norm.format, width);
  const RowBuffer results(norm.format, width);
  for (int64_t i = rows.first; i < rows.end(); ++i) {
    const float* x = inputs.read(norm.input, i * width);
    const float* given = gradients.read(gradient, i * width);
    const float mean = norm.means == nullptr ? 0 : norm.means[i];
    const float inverse = norm.inverse_deviations[i];
    const auto normalized = [&](int64_t j, int64_t count) {
      return (load(x + j, count) - mean) * inverse;
    };
    const auto weighted = [&](int64_t j, int64_t count) {
      return load(given + j, count) * load_or(norm.weight, j, count, 1);
    };
    const float slope = row_mean(
        width, [&](int64_t j, int64_t count) { return weighted(j, count) * normalized(j, count); });
    const float offset = norm.means == nullptr ? 0 : row_mean(width, weighted);
    results.write(input_gradient, i * width, [&](float* out) {
      for_vectors(width, [&](int64_t j, int64_t count) {
        store(out + j, (weighted(j, count) - offset - normalized(j, count) * slope) * inverse,
              count);
      });
    });
  }
}

void row_norm_weight_gradients(const RowNorm& norm, const float* gradient, float* of_weight,
                               float* of_bias, WorkRange columns) {
  // A thread's part of a row is too short for the processor's own prefetching.
  const auto read = [&](const float* matrix, int64_t i, int64_t j, int64_t count) {
    constexpr int64_t kRowsAhead = 8;
    __builtin_prefetch(matrix + std::min(i + kRowsAhead, norm.rows - 1) * norm.width + j);
    return load(matrix + i * norm.width + j, count);
  };
  const auto plain = [&](int64_t i, int64_t j, int64_t count) {
    return read(gradient, i, j, count);
  };
  if (of_bias != nullptr) {
    sum_rows(norm.rows, columns, of_bias, plain);
  }
  if (of_weight != nullptr) {
    sum_rows(norm.rows, columns, of_weight, [&](int64_t i, int64_t j, int64_t count) {
      const float mean = norm.means == nullptr ? 0 : norm.means[i];
      const Vector centred = read(static_cast<const float*>(norm.input), i, j, count) - mean;
      return plain(i, j, count) * (centred * norm.inverse_deviations[i]);
    });
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
