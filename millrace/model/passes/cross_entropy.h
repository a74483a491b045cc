// Cross-entropy in a converted graph as one operator per direction. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <optional>

#include "millrace/model/kernels/cross_entropy.h"

namespace millrace::internal {

// Returns a row of contiguous float32 logits with its int64 target, unless that is ignored.
std::optional<kernels::LogitRow> logit_row(const at::Tensor& logits, const at::Tensor& target,
                                           int64_t index, int64_t ignore_index);

}  // namespace millrace::internal
