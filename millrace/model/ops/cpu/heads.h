// Tensors of four dimensions as the kernels' Heads. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <type_traits>

#include "millrace/kernels/attention.h"

namespace millrace::internal {

// Without data for an undefined tensor.
template <typename Element>
kernels::Heads<Element> heads_of(const at::Tensor& tensor) {
  if (!tensor.defined()) {
    return {};
  }
  return {tensor.data_ptr<std::remove_const_t<Element>>(), tensor.stride(0), tensor.stride(1),
          tensor.stride(2)};
}

}  // namespace millrace::internal
