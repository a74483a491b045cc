#include "millrace/planning/rule/host_copy.h"

#include "millrace/base/error.h"

namespace millrace {

void move_to_host(Vector& own) {
  if (own.device != nullptr) {
    own.device->move_to_host(own);
  }
}

Vector& make_host_vector(Port& port, int64_t size) {
  Vector& vector = port.make_vector(size);
  move_to_host(vector);
  return vector;
}

Vector& HostCopy::read(Port& port, Vector& vector, Range range) {
  if (vector.device == nullptr) {
    source_ = nullptr;
    return vector;
  }
  if (buffer_ == nullptr) {
    buffer_ = &make_host_vector(port, vector.size);
  }
  MILLRACE_CHECK(buffer_->size == vector.size, "a host copy serves vectors of one size");
  source_ = &vector;
  range_ = range;
  vector.device->copy_scaled(*buffer_, 1, vector, range);
  return *buffer_;
}

void HostCopy::write_back() {
  if (source_ != nullptr) {
    source_->device->copy_scaled(*source_, 1, *buffer_, range_);
  }
}

}  // namespace millrace
