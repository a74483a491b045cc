// FileMapping: a read-only mapping of a file, whose pages can be taken out of resident memory.
#pragma once

#include <cstdint>
#include <memory>
#include <span>

namespace millrace {

class FileMapping {
 public:
  FileMapping() = default;
  // Maps the first `size` bytes. `descriptor` may be closed afterwards. On failure, bytes() is
  // empty and errno is set.
  FileMapping(int descriptor, int64_t size);

  // Writing ends the process, and so does reading beyond the file's current end.
  std::span<char> bytes() const { return bytes_; }

  // Releases all pages that reading this range can have mapped. They stay readable. Thread-safe.
  void release_pages(int64_t offset, int64_t count) const;
  void disable_read_ahead() const;

 private:
  std::span<char> bytes_;
  std::shared_ptr<void> owner_;  // copies share the mapping
};

}  // namespace millrace
