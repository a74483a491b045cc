// SharedFile: a file in memory that a script on this host has created for its workers.
#pragma once

#include <c10/core/Storage.h>

#include <cstdint>

#include "millrace/base/descriptor.h"

namespace millrace::remote {

class SharedFile {
 public:
  // Opens the file that this process has open under that descriptor. Throws
  // Error(kInvalidArgument) unless it is one of Millrace's files in memory.
  SharedFile(int64_t process, int64_t descriptor);

  // Grows the file to at least this size, and maps all of it. Earlier mappings stay valid.
  c10::Storage map(int64_t least_bytes) const;

 private:
  Descriptor file_;
};

}  // namespace millrace::remote
