// Products with quantized matrices. Private to `model`.
#pragma once

#include "millrace/model/layer.h"
#include "millrace/model/quantized_matrix.h"

namespace millrace::internal {

// Returns left x right + addend in the dtype of `left`. The addend is undefined, or broadcasts to
// the result. A CPU decodes `right` in tiles, and another device as a whole.
at::Tensor quantized_product(const LayerContext& context, const at::Tensor& left,
                             const QuantizedMatrix& right, const at::Tensor& addend = {});

// Reads the arguments `format`, `columns`, `rounding`, `second_rounding` and `transposed`.
QuantizedMatrix read_quantized_arguments(const at::Tensor& codes,
                                         c10::ArrayRef<c10::IValue> arguments);

}  // namespace millrace::internal
