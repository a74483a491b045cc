#include "millrace/tools/readers/internal/row_store.h"

#include <algorithm>
#include <utility>

namespace millrace::internal {

RowStore::RowStore(std::size_t width, std::string path, std::size_t max_memory_bytes)
    : width_(width), path_(std::move(path)), max_memory_bytes_(max_memory_bytes) {}

void RowStore::add(std::span<const double> row) {
  MILLRACE_CHECK(row.size() == width_);
  if (file_) {
    file_->append(row.data(), row.size_bytes());
    return;
  }
  values_.insert(values_.end(), row.begin(), row.end());
  if (const std::size_t bytes = values_.size() * sizeof(double); bytes > max_memory_bytes_) {
    file_.emplace("the table " + path_).append(values_.data(), bytes);
    values_ = std::vector<double>();
  }
}

void RowStore::finish() {
  if (file_) {
    file_->flush();
  }
}

void RowStore::read(int64_t row, std::size_t first_column, std::span<double> out) const {
  const std::size_t offset = static_cast<std::size_t>(row) * width_ + first_column;
  if (file_) {
    file_->read(offset * sizeof(double), out.size_bytes(), out.data());
  } else {
    std::copy_n(values_.data() + offset, out.size(), out.begin());
  }
}

}  // namespace millrace::internal
