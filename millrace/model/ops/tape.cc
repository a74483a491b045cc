#include "millrace/model/ops/tape.h"

#include <ATen/ops/from_blob.h>
#include <c10/core/AutogradState.h>
#include <c10/core/impl/LocalDispatchKeySet.h>
#include <torch/csrc/autograd/autograd.h>

#include <algorithm>
#include <memory>
#include <utility>

namespace millrace::internal {
namespace {

// Enables autograd, which layers run without, on this thread only. Autograd's own device threads
// would serialize the ranks of one device.
class AutogradOnThisThread {
 public:
  AutogradOnThisThread() {
    c10::AutogradState::get_tls_state().set_grad_mode(true);
    c10::AutogradState::get_tls_state().set_multithreading_enabled(false);
  }
  ~AutogradOnThisThread() { c10::AutogradState::set_tls_state(before_); }
  AutogradOnThisThread(const AutogradOnThisThread&) = delete;
  AutogradOnThisThread& operator=(const AutogradOnThisThread&) = delete;

 private:
  c10::AutogradState before_ = c10::AutogradState::get_tls_state();
  c10::impl::ForceDispatchKeyGuard keys_{c10::default_included_set, c10::default_excluded_set};
};

void delete_tape(void* tape) { std::default_delete<Tape>()(static_cast<Tape*>(tape)); }

}  // namespace

Tape::Tape(at::TensorList inputs, const std::function<Tensors(at::TensorList)>& function) {
  const AutogradOnThisThread autograd;
  for (const at::Tensor& input : inputs) {
    // Unlike detach(), this does not share the version counter of a whole flat buffer.
    leaves_.push_back(input.variable_data().requires_grad_(true));
  }
  outputs_ = function(leaves_);
}

Tensors Tape::outputs() const {
  Tensors plain;
  for (const at::Tensor& output : outputs_) {
    plain.push_back(output.variable_data());
  }
  return plain;
}

bool Tape::was_recorded_on(at::TensorList inputs) const {
  const auto is_same_view = [](const at::Tensor& input, const at::Tensor& leaf) {
    return input.const_data_ptr() == leaf.const_data_ptr() && input.sizes() == leaf.sizes() &&
           input.strides() == leaf.strides();
  };
  return !outputs_.empty() && inputs.size() <= leaves_.size() &&
         std::equal(inputs.begin(), inputs.end(), leaves_.begin(), is_same_view);
}

Tensors Tape::differentiate(at::TensorList gradients) {
  const AutogradOnThisThread autograd;
  return torch::autograd::grad(std::exchange(outputs_, {}), std::exchange(leaves_, {}),
                               gradients.vec());
}

at::Tensor tape_as_tensor(Tape tape) {
  static constexpr int64_t kNoElements = 0;
  Tape* owned = std::make_unique<Tape>(std::move(tape)).release();
  return at::for_blob(owned, at::IntArrayRef(kNoElements))
      .context(owned, &delete_tape)
      .options(at::TensorOptions(at::kByte))
      .make_tensor();
}

Tape* tape_in(const at::Tensor& tensor) {
  return tensor.defined() && tensor.has_storage()
             ? tensor.storage().data_ptr().cast_context<Tape>(&delete_tape)
             : nullptr;
}

}  // namespace millrace::internal
