// GradientPool: reuses the memory of gradients that the caller has let go, which spares the page
// faults of a new allocation in every step. One thread at a time.
#pragma once

#include <map>
#include <string>
#include <utility>

#include "millrace/model/layer.h"

namespace millrace {

class GradientPool {
 public:
  // Zeros like `weight`, in a storage of their own that nobody else refers to.
  at::Tensor zeros(int stage, const std::string& name, const at::Tensor& weight);

 private:
  std::map<std::pair<int, std::string>, Tensors> tensors_;
};

}  // namespace millrace
