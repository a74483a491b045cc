// Watches the libtorch operators that this thread runs while the object lives: which ones, and how
// much memory their results take. A thread has one at a time.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/record_function.h>

#include <cstdint>
#include <map>
#include <string>

namespace millrace::internal {

class OperatorWatch {
 public:
  OperatorWatch();
  ~OperatorWatch();
  OperatorWatch(const OperatorWatch&) = delete;
  OperatorWatch& operator=(const OperatorWatch&) = delete;

  // The outermost operators with their arguments; of a tensor its dtype, sizes and strides.
  const std::string& calls() const { return calls_; }
  // The most bytes of new tensors that were alive at once, less those that still are. Scratch
  // memory that a kernel takes without a tensor is not seen.
  int64_t temporary_bytes() { return peak_bytes_ - live_bytes(); }
  // The operators that would launch a kernel on a GPU. Millrace's own count as those that they
  // call.
  int64_t num_launches() const { return num_launches_; }

 private:
  struct Watched {
    c10::weak_intrusive_ptr<c10::StorageImpl> storage;  // also keeps its address from being reused
    bool is_new;
  };

  void enter(const at::RecordFunction& function);
  void leave(const at::RecordFunction& function);
  void watch(const c10::IValue& value, bool is_new);
  int64_t live_bytes();

  at::CallbackHandle handle_;
  int depth_ = 0;
  int library_depth_ = 0;  // counts only libtorch's operators
  int64_t num_launches_ = 0;
  std::string calls_;
  std::map<const c10::StorageImpl*, Watched> storages_;
  int64_t peak_bytes_ = 0;
};

}  // namespace millrace::internal
