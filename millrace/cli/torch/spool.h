// Bytes that are written now and read later: the last megabytes in memory, the rest in $TMPDIR.
#pragma once

#include <cstddef>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/scratch_file.h"

namespace millrace::cli {

// Errors are those of ScratchFile.
class Spool {
 public:
  void append(std::string_view bytes);
  // Passes all bytes on, in pieces that keep the bytes of each append() together.
  void replay(const std::function<void(std::string_view)>& visit);

 private:
  std::optional<ScratchFile> file_;
  std::vector<std::size_t> piece_bytes_;  // of those in the file
  std::string newest_;
};

}  // namespace millrace::cli
