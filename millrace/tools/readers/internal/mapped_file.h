// Random access to the bytes of a file of any size, in bounded memory. Thread-safe.
#pragma once

#include <cstdint>
#include <cstdio>
#include <memory>
#include <string>

#include "millrace/base/file_mapping.h"

namespace millrace::internal {

// A regular file is memory-mapped. A gzip file or a pipe is first unpacked into a nameless file in
// $TMPDIR. Where the address space is limited (ulimit -v), a large file is read without a mapping.
// Errors are Error(kBadFile) or Error(kNoSpace) and name the file.
class MappedFile {
 public:
  explicit MappedFile(std::string path);

  int64_t size() const { return size_; }

  // Throws if the file has become shorter. Call it before a group of reads: touching a mapping
  // beyond the end of its file kills the process.
  void check_size() const;
  void read(int64_t offset, int64_t count, char* out) const;

 private:
  void unpack();
  void map();

  std::string path_;
  std::unique_ptr<std::FILE, int (*)(std::FILE*)> file_;
  int64_t size_ = 0;
  FileMapping mapping_;
};

}  // namespace millrace::internal
