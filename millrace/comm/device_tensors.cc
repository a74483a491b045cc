#include "millrace/comm/device_tensors.h"

namespace millrace {

at::Tensor staged_on_host(const at::Tensor& tensor) { return start_download(tensor).get(); }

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
    sum.add_(on_device(terms[i], device));
  }
  return sum;
}

}  // namespace millrace
