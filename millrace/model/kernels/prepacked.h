// Products of few rows with a matrix that is packed once and used many times.
#pragma once

#include <cstdint>
#include <memory>

#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/matmul.h"

namespace millrace::kernels {

// Its layout is that of the instruction set that packed it.
struct PrepackedMatrix {
  int64_t depth = 0;
  int64_t columns = 0;
  std::shared_ptr<const float> panels = nullptr;
};

// Of a [depth, columns] matrix.
MILLRACE_KERNEL(prepack, PrepackedMatrix(const MatrixView&, int64_t depth, int64_t columns));
MILLRACE_KERNEL(multiply_prepacked, void(int64_t rows, const MatrixView& left,
                                         const PrepackedMatrix& right, const ProductOutput&));

}  // namespace millrace::kernels
