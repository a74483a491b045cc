#include "millrace/base/text_file.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <climits>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/file_format.h"
#include "millrace/base/internal/parse.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

using namespace std::string_view_literals;

constexpr std::string_view kUtf8Mark = "\xEF\xBB\xBF";

// UTF-32LE's mark starts with that of UTF-16LE, so it comes first.
constexpr auto kByteOrderMarks = std::to_array<std::pair<std::string_view, std::string_view>>({
    {kUtf8Mark, "utf-8"},
    {"\xFF\xFE\0\0"sv, "utf-32le"},
    {"\0\0\xFE\xFF"sv, "utf-32be"},
    {"\xFF\xFE", "utf-16le"},
    {"\xFE\xFF", "utf-16be"},
});

int line_at(std::string_view text, std::size_t offset) {
  int line = 1;
  for (std::size_t i = 0; i < offset; ++i) {
    if (text[i] == '\n' || (text[i] == '\r' && text.substr(i + 1, 1) != "\n")) {
      ++line;
    }
  }
  return line;
}

// Marks are dropped at the start of every line, because joining files leaves them there.
void normalize_lines(std::string& text) {
  if (text.find('\r') == std::string::npos && text.find(kUtf8Mark) == std::string::npos) {
    return;
  }
  const std::string_view source = text;
  std::size_t size = 0;
  for (std::size_t at = 0; at < source.size();) {
    const std::string_view rest = source.substr(at);
    if (rest.starts_with(kUtf8Mark) && (size == 0 || text[size - 1] == '\n')) {
      at += kUtf8Mark.size();
    } else if (rest[0] == '\r') {
      // Python's csv module writes CR CR LF to a file opened in text mode on Windows.
      at += rest.starts_with("\r\r\n") ? 3 : rest.starts_with("\r\n") ? 2 : 1;
      text[size++] = '\n';
    } else {
      text[size++] = source[at++];
    }
  }
  text.resize(size);
}

// The size of the text up to the last line end that no later character can extend.
std::size_t size_of_whole_lines(std::string_view text) {
  const std::size_t end = text.find_last_of("\r\n", text.find_last_not_of('\r'));
  return end == std::string_view::npos || text.find_first_not_of('\r') == std::string_view::npos
             ? 0
             : end + 1;
}

}  // namespace

void TextDecoder::open(std::string_view start) {
  if (const FileFormat* format = binary_format(start);
      format != nullptr || start.starts_with("{\\rtf")) {
    throw internal::bad_file(
        file_, 0,
        fmt::format("expected text, found {}; save it as plain text in UTF-8",
                    format != nullptr ? format->name : "a Rich Text document"));
  }
  for (const auto& [mark, name] : kByteOrderMarks) {
    if (start.starts_with(mark)) {
      encoding_ = {std::string(name)};
      break;
    }
  }
  // To iconv, an empty name is the locale's encoding, and `//IGNORE` drops invalid bytes.
  if (!encoding_.name.empty() && encoding_.name.find('/') == std::string::npos) {
    iconv_t opened = iconv_open("UTF-8", encoding_.name.c_str());
    if (reinterpret_cast<intptr_t>(opened) != -1) {
      converter_ = {opened, iconv_close};
      return;
    }
  }
  throw Error(
      ErrorCode::kInvalidArgument,
      fmt::format("{}: expected an encoding that `iconv -l` lists, such as windows-1252, "
                  "found {}",
                  encoding_.key.empty() ? "encoding" : encoding_.key, in_quotes(encoding_.name)))
      .in_file(file_);
}

// `offset` is in pending_.
void TextDecoder::reject(std::size_t offset, const std::string& cause) const {
  const int64_t line = std::min<int64_t>(lines_taken_ + line_at(pending_, offset), INT_MAX);
  Error error = internal::bad_file(
      file_, static_cast<int>(line),
      fmt::format("{}; {}save the file as UTF-8", cause,
                  encoding_.key.empty()
                      ? ""
                      : "name the file's encoding, such as windows-1252 or utf-16le, or "));
  if (!encoding_.key.empty()) {
    error.at_key(encoding_.key);
  }
  throw Error(error);
}

// Appends to pending_.
void TextDecoder::convert(std::string_view& bytes, bool is_last) {
  const std::size_t before = pending_.size();
  char* in = const_cast<char*>(bytes.data());
  std::size_t left = bytes.size();
  std::string buffer(std::size_t{1} << 14, '\0');
  // Without input, iconv writes a letter that it has held back for a combining accent.
  const auto run = [&](char** from) {
    char* out = buffer.data();
    std::size_t room = buffer.size();
    const bool failed = iconv(converter_.get(), from, &left, &out, &room) == SIZE_MAX;
    const int failure = failed ? errno : 0;
    pending_.append(buffer.data(), out);
    return failure;
  };
  int failure = E2BIG;
  while (failure == E2BIG) {
    failure = run(&in);
  }
  bytes.remove_prefix(bytes.size() - left);
  if (const std::size_t zero = pending_.find('\0', before); zero != std::string::npos) {
    reject(zero, "expected text, found binary data (a NUL byte)");
  }
  if (failure == EILSEQ || (failure != 0 && is_last)) {
    reject(pending_.size(), fmt::format("byte 0x{:02x} is not valid in {}",
                                        static_cast<unsigned char>(bytes[0]), encoding_.name));
  }
  if (is_last) {
    run(nullptr);
  }
}

std::string TextDecoder::take_lines(std::string_view& bytes, bool is_last) {
  if (converter_ == nullptr) {
    open(bytes);
  }
  convert(bytes, is_last);
  if (is_last && pending_.ends_with('\x1A')) {  // the end-of-file mark that Windows' `copy` appends
    pending_.pop_back();
  }
  const std::size_t size = is_last ? pending_.size() : size_of_whole_lines(pending_);
  std::string text = std::exchange(pending_, pending_.substr(size));
  text.resize(size);
  normalize_lines(text);
  lines_taken_ += std::ranges::count(text, '\n');
  return text;
}

std::string decode_text(std::string_view bytes, const std::string& file) {
  return TextDecoder(file).take_lines(bytes, true);
}

std::string read_text_file(const std::string& path, uint64_t max_bytes) {
  return decode_text(read_file(path, max_bytes), path);
}

}  // namespace millrace
