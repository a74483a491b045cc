// What a replica's rule keeps over segments, as tensors by name: taken out for a checkpoint, put
// back where a run resumes. Used by Exchange::keep's callers, from one thread.
#pragma once

#include <ATen/core/Tensor.h>

#include <map>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "millrace/planning/rule/memory.h"

namespace millrace {

// Copies on the host: a vector is a flat tensor of its dtype, numbers are float64.
using KeptTensors = std::map<std::string, at::Tensor>;

class SavingMemory final : public RuleMemory {
 public:
  void vector(std::string_view name, Vector*& vector, int64_t size, Port& port) override;
  void numbers(std::string_view name, std::vector<double>& values) override;
  KeptTensors take() { return std::move(tensors_); }

 private:
  KeptTensors tensors_;
};

class LoadingMemory final : public RuleMemory {
 public:
  explicit LoadingMemory(KeptTensors tensors) : tensors_(std::move(tensors)) {}
  void vector(std::string_view name, Vector*& vector, int64_t size, Port& port) override;
  void numbers(std::string_view name, std::vector<double>& values) override;

 private:
  KeptTensors tensors_;
};

}  // namespace millrace
