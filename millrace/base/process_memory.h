// The memory that this process occupies now.
#pragma once

#include <cstdint>

namespace millrace {

struct ProcessMemory {
  int64_t anonymous_bytes = 0;  // the heap and the stacks
  // The resident pages of programs and shared libraries. They count as free memory, because the
  // system can drop them and read them again.
  int64_t library_bytes = 0;
  int64_t total() const { return anonymous_bytes + library_bytes; }
};

// Returns freed memory to the system first. Zeros if /proc cannot be read.
ProcessMemory measure_process_memory();

}  // namespace millrace
