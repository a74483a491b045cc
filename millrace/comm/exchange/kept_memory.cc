#include "millrace/comm/exchange/kept_memory.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/error.h"
#include "millrace/comm/exchange/tensor_vector.h"

namespace millrace {

void SavingMemory::vector(std::string_view name, Vector*& vector, int64_t /*size*/,
                          Port& /*port*/) {
  if (vector == nullptr) {
    return;
  }
  at::Tensor copy = at::empty({vector->size}, vector->is_double ? at::kDouble : at::kFloat);
  copy.copy_(TensorVector::of(*vector).elements());
  tensors_[std::string(name)] = std::move(copy);
}

void SavingMemory::numbers(std::string_view name, std::vector<double>& values) {
  at::Tensor copy = at::empty({static_cast<int64_t>(values.size())}, at::kDouble);
  std::copy(values.begin(), values.end(), copy.data_ptr<double>());
  tensors_[std::string(name)] = std::move(copy);
}

void LoadingMemory::vector(std::string_view name, Vector*& vector, int64_t size, Port& port) {
  const auto found = tensors_.find(std::string(name));
  if (found == tensors_.end()) {
    return;
  }
  if (vector == nullptr) {
    vector = &port.make_vector(size);
  }
  const at::Tensor& saved = found->second;
  if (saved.numel() != vector->size ||
      saved.scalar_type() != (vector->is_double ? at::kDouble : at::kFloat)) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("the exchange rule's saved state `{}` ({} elements) differs in size or "
                            "dtype from this run's ({} elements); use another checkpoint",
                            name, saved.numel(), vector->size));
  }
  TensorVector::of(*vector).elements().copy_(saved.reshape({vector->size}));
}

void LoadingMemory::numbers(std::string_view name, std::vector<double>& values) {
  if (const auto found = tensors_.find(std::string(name)); found != tensors_.end()) {
    if (found->second.scalar_type() != at::kDouble) {
      throw Error(
          ErrorCode::kBadFile,
          fmt::format("the exchange rule's saved state `{}` is not float64; use another checkpoint",
                      name));
    }
    const double* saved = found->second.data_ptr<double>();
    values.assign(saved, saved + found->second.numel());
  }
}

}  // namespace millrace
