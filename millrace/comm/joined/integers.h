// A few integers as a host tensor, for the messages by which processes order device operations.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/ops/empty.h>

#include <algorithm>
#include <cstdint>
#include <vector>

#include "millrace/base/error.h"

namespace millrace {

inline at::Tensor tensor_of_integers(const std::vector<int64_t>& integers) {
  at::Tensor tensor = at::empty({static_cast<int64_t>(integers.size())}, at::kLong);
  std::copy(integers.begin(), integers.end(), tensor.data_ptr<int64_t>());
  return tensor;
}

inline std::vector<int64_t> integers_of_tensor(const at::Tensor& tensor) {
  MILLRACE_CHECK(tensor.defined() && tensor.scalar_type() == at::kLong, "a message of integers");
  const int64_t* first = tensor.const_data_ptr<int64_t>();
  return std::vector<int64_t>(first, first + tensor.numel());
}

}  // namespace millrace
