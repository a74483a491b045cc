// A matrix of float64 that is written row by row. Beyond 32 MiB it moves to a temporary file, so
// that a process's memory does not grow with its table.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "millrace/base/scratch_file.h"

namespace millrace::internal {

class RowStore {
 public:
  // `path` names the table in errors.
  RowStore(std::size_t width, std::string path,
           std::size_t max_memory_bytes = std::size_t{32} << 20);

  void add(std::span<const double> row);
  void finish();  // before reading
  // Fills `out` with the row's values from `first_column` on. Thread-safe.
  void read(int64_t row, std::size_t first_column, std::span<double> out) const;

 private:
  std::size_t width_;
  std::string path_;
  std::size_t max_memory_bytes_;
  std::vector<double> values_;  // empty once there is a file
  std::optional<ScratchFile> file_;
};

}  // namespace millrace::internal
