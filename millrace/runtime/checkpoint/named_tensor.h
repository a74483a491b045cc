#pragma once

#include <ATen/core/Tensor.h>

#include <map>
#include <string>
#include <vector>

namespace millrace {

// One parameter, buffer or optimizer tensor by its lasting name: "conv1.weight",
// "bn1.running_mean", "conv1.weight/velocity", "conv1.weight/updates" (a single float64).
struct NamedTensor {
  std::string name;
  std::string layer;
  at::Tensor tensor;  // shares memory with the session's buffers
};

inline std::map<std::string, at::Tensor> by_name(const std::vector<NamedTensor>& tensors) {
  std::map<std::string, at::Tensor> named;
  for (const NamedTensor& each : tensors) {
    named[each.name] = each.tensor;
  }
  return named;
}

}  // namespace millrace
