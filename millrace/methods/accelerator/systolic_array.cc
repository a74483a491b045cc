#include "millrace/methods/accelerator/systolic_array.h"

namespace millrace::accelerator {
namespace {

int64_t tiles_along(int64_t size, int64_t tile) { return (size + tile - 1) / tile; }

}  // namespace

int64_t SystolicArray::cycles(const SystolicProduct& product) const {
  return tiles_along(product.m, rows) * tiles_along(product.n, columns) *
         (product.k + rows + columns - 2);
}

double SystolicArray::memory_bytes(const SystolicProduct& product) const {
  const auto [m, n, k, a_bytes, b_bytes] = product;
  return a_bytes * static_cast<double>(m * k * tiles_along(n, columns)) +
         b_bytes * static_cast<double>(k * n * tiles_along(m, rows)) +
         4 * static_cast<double>(m * n);
}

}  // namespace millrace::accelerator
