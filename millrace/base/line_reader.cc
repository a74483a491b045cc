#include "millrace/base/line_reader.h"

#include <fmt/format.h>

#include <algorithm>
#include <climits>
#include <utility>

#include "millrace/base/internal/parse.h"
#include "millrace/base/text.h"

namespace millrace {

LineReader::LineReader(const std::string& path, std::optional<std::string_view> bytes,
                       TextEncoding encoding)
    : path_(path), bytes_(bytes.value_or("")), decoder_(path, std::move(encoding)) {
  if (!bytes) {
    file_.emplace(path);
  }
}

std::size_t LineReader::read(char* out, std::size_t wanted) {
  const std::size_t got = file_ ? file_->read(out, wanted) : bytes_.copy(out, wanted);
  if (!file_) {
    bytes_.remove_prefix(got);
  } else if (got < wanted) {
    file_->check_complete();
  }
  return got;
}

std::string_view LineReader::first_bytes(std::size_t count) {
  undecoded_.resize(count);
  undecoded_.resize(read(undecoded_.data(), count));
  return undecoded_;
}

std::string_view LineReader::peek() {
  constexpr std::size_t kPieceBytes = std::size_t{1} << 18;
  while (position_ >= text_.size() && !at_end_) {
    const std::size_t kept = undecoded_.size();
    if (decoder_.pending_bytes() >= kMaxLineBytes) {
      throw internal::bad_file(path_, line_ + 1, "the line is longer than 64 MiB");
    }
    const std::size_t wanted = std::max(kPieceBytes, decoder_.pending_bytes());
    undecoded_.resize(kept + wanted);
    const std::size_t got = read(undecoded_.data() + kept, wanted);
    undecoded_.resize(kept + got);
    at_end_ = got < wanted;
    std::string_view rest = undecoded_;
    text_ = decoder_.take_lines(rest, at_end_);
    undecoded_.erase(0, undecoded_.size() - rest.size());
    position_ = 0;
  }
  return std::string_view(text_).substr(std::min(position_, text_.size()));
}

std::optional<std::string_view> LineReader::next() {
  const std::string_view rest = peek();
  if (rest.empty()) {
    return std::nullopt;
  }
  if (++line_ == INT_MAX) {
    throw error(fmt::format("the file has more than {} lines", format_count(INT_MAX - 1)));
  }
  const std::string_view text = rest.substr(0, rest.find('\n'));
  position_ += text.size() + 1;
  return text;
}

Error LineReader::error(std::string message) const {
  return internal::bad_file(path_, line_, std::move(message));
}

}  // namespace millrace
