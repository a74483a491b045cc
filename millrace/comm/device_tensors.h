// What communication needs of tensors that may be on a device: staging them in host memory, and
// summing them. Any thread.
#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "millrace/model/device/copies.h"
#include "millrace/model/device/streams.h"

namespace millrace {

// start_download(), for which the host waits.
at::Tensor staged_on_host(const at::Tensor& tensor);

// float32 for float16 and bfloat16; other dtypes are summed as they are.
at::ScalarType accumulation_dtype(at::ScalarType dtype);
bool is_summable(at::ScalarType dtype);  // float16, bfloat16, float32 or float64

// Adds the terms to `sum` from the left, rounding to its dtype each time. They may be on any
// devices.
void add_in_order(const at::Tensor& sum, at::TensorList terms);
// terms[0] + terms[1] + ... from the left, as a new tensor of their accumulation dtype on `device`.
at::Tensor sum_in_order(const std::vector<at::Tensor>& terms, at::Device device);

}  // namespace millrace
