#include "millrace/comm/device_tensors.h"

namespace millrace {

at::Tensor staged_on_host(const at::Tensor& tensor) { return start_download(tensor).get(); }

at::ScalarType accumulation_dtype(at::ScalarType dtype) {
  return dtype == at::kHalf || dtype == at::kBFloat16 ? at::kFloat : dtype;
}

bool is_summable(at::ScalarType dtype) {
  return accumulation_dtype(dtype) == at::kFloat || dtype == at::kDouble;
}

void add_in_order(const at::Tensor& sum, at::TensorList terms) {
  for (const at::Tensor& term : terms) {
    sum.add_(on_device(term, sum.device()));
  }
}

at::Tensor sum_in_order(const std::vector<at::Tensor>& terms, at::Device device) {
  at::Tensor sum = terms.at(0).to(device, accumulation_dtype(terms[0].scalar_type()),
                                  /*non_blocking=*/false, /*copy=*/true);
  add_in_order(sum, at::TensorList(terms).slice(1));
  return sum;
}

}  // namespace millrace
