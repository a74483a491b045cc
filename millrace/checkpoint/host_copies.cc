#include "millrace/checkpoint/host_copies.h"

#include <ATen/ops/from_blob.h>
#include <sys/mman.h>

#include <algorithm>

#include "millrace/base/error.h"
#include "millrace/base/heap.h"

namespace millrace {

HostCopies::HostCopies(int64_t capacity_bytes)
    : capacity_bytes_(static_cast<std::size_t>(std::max<int64_t>(1, capacity_bytes))) {
  void* memory =
      ::mmap(nullptr, capacity_bytes_, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory != MAP_FAILED) {
    ::madvise(memory, capacity_bytes_, MADV_DONTFORK);
    prefer_huge_pages(memory, capacity_bytes_);
    memory_ = static_cast<char*>(memory);
  }
}

HostCopies::~HostCopies() {
  if (memory_ != nullptr) {
    ::munmap(memory_, capacity_bytes_);
  }
}

at::Tensor HostCopies::add(const at::Tensor& tensor) {
  const auto bytes = static_cast<std::size_t>(padded(static_cast<int64_t>(tensor.nbytes())));
  MILLRACE_CHECK(is_allocated() && used_bytes_ + bytes <= capacity_bytes_);
  at::Tensor copy = at::from_blob(memory_ + used_bytes_, tensor.sizes(),
                                  at::TensorOptions().dtype(tensor.scalar_type()));
  used_bytes_ += bytes;
  copy.copy_(tensor.detach());
  return copy;
}

}  // namespace millrace
