// What communication needs of tensors that may be on a device: handing them from one thread's
// stream to another's, staging them in host memory, and summing them. Any thread.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Stream.h>

#include <vector>

namespace millrace {

// A stream for a background thread, which sets it and its device with a c10::StreamGuard.
c10::Stream background_stream(at::Device device);

// Waits for this thread's stream on `device`, so that other threads may use its results.
void finish_stream(at::Device device);

// For a tensor that another thread allocated: once freed, its memory is not reused until this
// thread's stream has run. Does nothing for an undefined tensor.
void record_on_stream(const at::Tensor& tensor);

// A contiguous copy in host memory, pinned where libtorch can. A host tensor is returned as it is.
at::Tensor staged_on_host(const at::Tensor& tensor);

// float32 for float16 and bfloat16; other dtypes are summed as they are.
at::ScalarType accumulation_dtype(at::ScalarType dtype);
bool is_summable(at::ScalarType dtype);  // float16, bfloat16, float32 or float64

// terms[0] + terms[1] + ... from the left, as a new tensor of their accumulation dtype on `device`.
// The terms may be on any devices.
at::Tensor sum_in_order(const std::vector<at::Tensor>& terms, at::Device device);

}  // namespace millrace
