// A nameless file in $TMPDIR, for data that a process should not hold in memory.
#pragma once

#include <cstddef>
#include <cstdio>
#include <memory>
#include <string>

#include "millrace/base/error.h"

namespace millrace {

// Errors are Error(kNoSpace) or Error(kBadFile).
class ScratchFile {
 public:
  explicit ScratchFile(std::string content);  // for errors, such as "the table's rows"

  void append(const void* data, std::size_t bytes);
  void flush();                                                       // before reading
  void read(std::size_t offset, std::size_t bytes, void* out) const;  // thread-safe

 private:
  Error error(int number) const;

  std::string content_;
  std::unique_ptr<std::FILE, int (*)(std::FILE*)> file_;
};

}  // namespace millrace
