#include "millrace/call/gradient_pool.h"

#include <ATen/ops/empty.h>

#include "millrace/base/heap.h"
#include "millrace/model/graph/operator_table.h"

namespace millrace {

at::Tensor GradientPool::zeros(int stage, const std::string& name, const at::Tensor& weight) {
  constexpr std::size_t kKept = 2;  // an accumulated gradient, and the one that is added to it
  Tensors& kept = tensors_[{stage, name}];
  for (const at::Tensor& tensor : kept) {
    if (is_exclusive(tensor) && tensor.is_same_size(weight) && tensor.dtype() == weight.dtype()) {
      return tensor.zero_();
    }
  }
  if (kept.size() == kKept) {
    kept.erase(kept.begin());
  }
  const at::Tensor& fresh = kept.emplace_back(at::empty(weight.sizes(), weight.options()));
  prefer_huge_pages(fresh.data_ptr(), fresh.nbytes());
  return fresh.zero_();
}

}  // namespace millrace
