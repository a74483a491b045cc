#include "millrace/cli/torch/spool.h"

namespace millrace::cli {

void Spool::append(std::string_view bytes) {
  constexpr std::size_t kMemoryBytes = std::size_t{4} << 20;
  if (newest_.size() > kMemoryBytes) {
    (file_ ? *file_ : file_.emplace("the predictions")).append(newest_.data(), newest_.size());
    piece_bytes_.push_back(newest_.size());
    newest_.clear();
  }
  newest_ += bytes;
}

void Spool::replay(const std::function<void(std::string_view)>& visit) {
  if (file_) {
    file_->flush();
  }
  std::size_t offset = 0;
  for (const std::size_t bytes : piece_bytes_) {
    std::string piece(bytes, '\0');
    file_->read(offset, bytes, piece.data());
    visit(piece);
    offset += bytes;
  }
  visit(newest_);
}

}  // namespace millrace::cli
