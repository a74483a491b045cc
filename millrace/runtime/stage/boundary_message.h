// A boundary tensor or its gradient as a compressed message: a uint8 tensor on the host that holds
// all values as one block of the codec. A tensor of dynamic shape has its number of dimensions and
// its sizes in front, 8 bytes each.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>

#include "millrace/model/layer.h"
#include "millrace/planning/collective/codec.h"
#include "millrace/planning/collective/top_k.h"

namespace millrace {

// Only differentiable float32 tensors are. Masks, positions and indices must arrive exactly.
bool is_compressible(const TensorSpec& spec);

at::Tensor encode_boundary(const Codec& codec, const TensorSpec& spec, const at::Tensor& tensor);

// The gradient of the tensor that arrived as `forward_message`, at that message's indices.
at::Tensor encode_sparse_gradient(const Sparsifier& codec, const at::Tensor& forward_message,
                                  const at::Tensor& gradient);

// A contiguous tensor on the host. `samples` counts only where the shape is not dynamic. Throws
// Error(kInternal) if the message does not fit the shape.
at::Tensor decode_boundary(const Codec& codec, const TensorSpec& spec, int64_t samples,
                           const at::Tensor& message);

// Returns a lossless message in which equal rows, such as those of padding, appear once. It has the
// shape, an int32 index per row, and the distinct rows. A row is the last dimension. Returns the
// tensor itself unless it has floating-point values on the host, and the message is smaller.
at::Tensor encode_distinct_rows(const at::Tensor& tensor);

// Throws Error(kInternal) if the message is malformed.
at::Tensor decode_distinct_rows(at::ScalarType dtype, const at::Tensor& message);

}  // namespace millrace
