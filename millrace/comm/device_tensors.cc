#include "millrace/comm/device_tensors.h"

#include <ATen/ops/empty.h>
#include <c10/core/impl/VirtualGuardImpl.h>

namespace millrace {

c10::Stream background_stream(at::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getNewStream(device);
}

void finish_stream(at::Device device) {
  if (!device.is_cpu()) {
    const c10::impl::VirtualGuardImpl guard(device.type());
    guard.synchronizeStream(guard.getStream(device));
  }
}

void record_on_stream(const at::Tensor& tensor) {
  if (tensor.defined() && !tensor.is_cpu()) {
    const c10::impl::VirtualGuardImpl guard(tensor.device().type());
    guard.recordDataPtrOnStream(tensor.storage().data_ptr(), guard.getStream(tensor.device()));
  }
}

at::Tensor staged_on_host(const at::Tensor& tensor) {
  if (tensor.is_cpu()) {
    return tensor;
  }
  at::Tensor staged = at::empty(
      tensor.sizes(), at::TensorOptions(tensor.scalar_type()).pinned_memory(tensor.is_cuda()));
  staged.copy_(tensor);
  return staged;
}

at::ScalarType accumulation_dtype(at::ScalarType dtype) {
  return dtype == at::kHalf || dtype == at::kBFloat16 ? at::kFloat : dtype;
}

bool is_summable(at::ScalarType dtype) {
  return accumulation_dtype(dtype) == at::kFloat || dtype == at::kDouble;
}

at::Tensor sum_in_order(const std::vector<at::Tensor>& terms, at::Device device) {
  at::Tensor sum = terms.at(0).to(device, accumulation_dtype(terms[0].scalar_type()),
                                  /*non_blocking=*/false, /*copy=*/true);
  for (std::size_t i = 1; i < terms.size(); ++i) {
    sum.add_(terms[i].to(device));
  }
  return sum;
}

}  // namespace millrace
