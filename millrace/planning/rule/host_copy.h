// How a rule reaches single elements when the stage is on a device. It keeps its own vectors in
// host memory, and reads and writes the stage's through a HostCopy. For a stage on the host none of
// this copies or allocates anything more.
#pragma once

#include <cstdint>

#include "millrace/planning/rule/port.h"

namespace millrace {

// One of the rule's own vectors stays in host memory from now on.
void move_to_host(Vector& own);
Vector& make_host_vector(Port& port, int64_t size);

// A host buffer for vectors of one size, made at its first use.
class HostCopy {
 public:
  // `vector` itself if it is on the host. Otherwise the buffer, of which `range` is filled from it.
  Vector& read(Port& port, Vector& vector, Range range);
  Vector& read(Port& port, Vector& vector) { return read(port, vector, {0, vector.size}); }
  // What was written to the result of the last read(), within its range, reaches its vector.
  void write_back();

 private:
  Vector* buffer_ = nullptr;
  Vector* source_ = nullptr;  // null: it was on the host
  Range range_;
};

}  // namespace millrace
