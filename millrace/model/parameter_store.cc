#include "millrace/model/parameter_store.h"

#include <ATen/ops/empty.h>

#include <map>
#include <tuple>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/heap.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/model/quantized_matrix.h"

namespace millrace {

struct ParameterStore::Constants {
  struct Copy {
    at::Tensor stored;  // keeps its address from being reused
    at::Tensor on_device;
  };
  // Address, sizes, strides and the copy's dtype.
  using Key = std::tuple<const void*, std::vector<int64_t>, std::vector<int64_t>, at::ScalarType>;

  std::map<Key, Copy> copies;
};

ParameterStore::ParameterStore(at::ScalarType dtype, at::Device device, Precision precision)
    : dtype_(dtype),
      device_(device),
      precision_(precision),
      constants_(device.is_cpu() ? nullptr : std::make_shared<Constants>()) {}

at::ScalarType ParameterStore::compute_dtype() const {
  if (precision_ == Precision::kFull) {
    return dtype_;
  }
  return precision_ == Precision::kBf16 ? at::kBFloat16 : at::kHalf;
}

at::Tensor ParameterStore::zeros(int64_t elements) const {
  const at::Tensor flat = empty(elements);
  if (device_.is_cpu()) {
    prefer_huge_pages(flat.data_ptr(), flat.nbytes());
  }
  return flat.zero_();
}

at::Tensor ParameterStore::empty(int64_t elements) const { return empty({elements}, dtype_); }

at::Tensor ParameterStore::empty(at::IntArrayRef shape, at::ScalarType dtype) const {
  return at::empty(shape, at::TensorOptions(dtype).device(device_));
}

at::Tensor ParameterStore::constant(const at::Tensor& stored, at::ScalarType dtype) const {
  if (device_.is_cpu()) {
    return as_operand(stored, dtype);
  }
  if (internal::format_asked_by(dtype) != nullptr) {
    throw Error(ErrorCode::kUnsupported,
                "quantize with weights= runs only on the CPU; leave out one of them, or set device "
                "= \"cpu\"")
        .at_key("train.device");
  }
  return copy_on_device(stored, dtype, /*waits=*/true);
}

void ParameterStore::queue_constant(const at::Tensor& stored) const {
  copy_on_device(stored, stored.scalar_type(), /*waits=*/false);
}

at::Tensor ParameterStore::copy_on_device(const at::Tensor& stored, at::ScalarType dtype,
                                          bool waits) const {
  if (stored.device() == device_) {
    return stored.to(dtype);
  }
  const Constants::Key key(stored.const_data_ptr(), stored.sizes().vec(), stored.strides().vec(),
                           dtype);
  auto found = constants_->copies.find(key);
  if (found == constants_->copies.end()) {
    const at::Tensor copy = empty(stored.sizes(), dtype);
    waits ? copy_initial(copy, stored) : queue_initial(copy, stored);
    found = constants_->copies.emplace(key, Constants::Copy{stored, copy}).first;
  }
  return found->second.on_device;
}

void ParameterStore::release_constants() const {
  if (constants_ != nullptr) {
    constants_->copies.clear();
  }
}

}  // namespace millrace
