// A cycle and traffic model of an output-stationary systolic array.
#pragma once

#include <cstdint>

namespace millrace::accelerator {

// C[m, n] = A[m, k] B[k, n], with the bytes of one element of each operand. C is float32.
struct SystolicProduct {
  int64_t m = 1;
  int64_t n = 1;
  int64_t k = 1;
  double a_bytes = 4;
  double b_bytes = 4;
};

// Computes C in tiles of rows x columns, one after the other. Operands enter from two edges, each
// row and column one cycle after the previous one.
struct SystolicArray {
  int64_t rows = 32;
  int64_t columns = 32;

  // A tile takes k + rows + columns - 2 cycles, even if it is not full.
  int64_t cycles(const SystolicProduct& product) const;
  // Between the array and its memory: every tile reads its operands and writes its results.
  double memory_bytes(const SystolicProduct& product) const;
};

}  // namespace millrace::accelerator
