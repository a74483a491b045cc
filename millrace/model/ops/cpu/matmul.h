// Matrix products for layers without operator graphs. They choose between Millrace's kernel and
// libtorch's as a graph's nodes do.
#pragma once

#include <ATen/core/Tensor.h>

#include "millrace/model/kernels/compact.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

// left x right, plus a contiguous `bias` in every row if it is defined. With a float32 `left`,
// `right` may be in 16 bits.
at::Tensor matrix_product(const LayerContext& context, const at::Tensor& left,
                          const at::Tensor& right, const at::Tensor& bias = {});
// Returns left x right + addend on the CPU, and decodes only a tile of `right` at a time. No size
// is zero. The addend is undefined, or a contiguous bias or matrix in the dtype of `left`.
at::Tensor compact_product(const LayerContext& context, const at::Tensor& left,
                           const kernels::CompactMatrix& right, int64_t columns,
                           const at::Tensor& addend);
// Whether compact_product() with a float32 `left` rounds both factors to 8 bits.
bool multiplies_in_integers(const LayerContext& context, const kernels::CompactMatrix& right);
// sum += left x right. The rows of `sum` are contiguous. It may be unwritten (unwritten_sums.h).
void add_matrix_product(const LayerContext& context, const at::Tensor& sum, const at::Tensor& left,
                        const at::Tensor& right);

// sum += aten::_grouped_mm(left, right, ends), without a temporary if both factors are matrices.
void add_grouped_product(const LayerContext& context, const at::Tensor& sum, const at::Tensor& left,
                         const at::Tensor& right, const at::Tensor& ends);

// Uninitialized, in the dtype of `like`, for a caller that writes all of it.
at::Tensor new_matrix(int64_t rows, int64_t columns, const at::Tensor& like);

}  // namespace millrace::internal
