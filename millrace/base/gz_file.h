// Reads a file from start to end, decompressing it if it is gzip.
#pragma once

#include <cstddef>
#include <memory>
#include <string>

struct gzFile_s;

namespace millrace {

// Errors are Error(kBadFile) and name the file.
class GzFile {
 public:
  explicit GzFile(const std::string& path);

  // Reads up to `bytes`; fewer only at the end of the file.
  std::size_t read(void* out, std::size_t bytes);

  // Call at the end of the file. Throws if compressed data ended before its checksum, which zlib
  // reports as a normal end.
  void check_complete() const;

 private:
  std::string path_;
  std::unique_ptr<gzFile_s, int (*)(gzFile_s*)> file_;
};

}  // namespace millrace
