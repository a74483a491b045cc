// Text files as editors and spreadsheets save them. Configuration, CSV, hosts, schedule and graph
// files are all decoded here, so their parsers see only UTF-8 with "\n" line ends.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <utility>

namespace millrace {

// Accepts UTF-8, UTF-16 with or without a byte order mark, UTF-32 with one, and Windows-1252 where
// the text looks Western European. Line ends may be LF, CRLF or CR. Throws Error(kBadFile), naming
// `file`, for binary data and for text whose encoding cannot be told. Pure.
std::string decode_text(std::string_view bytes, const std::string& file);

// decode_text for a file that is read piece by piece. The first piece should have 4 KiB or more.
class TextDecoder {
 public:
  explicit TextDecoder(std::string file) : file_(std::move(file)) {}

  // Removes the whole lines from the start of `bytes`, or all bytes if they are the file's last,
  // and returns them decoded.
  std::string take_lines(std::string_view& bytes, bool is_last);

 private:
  void detect_encoding(std::string_view start);

  std::string file_;
  std::size_t unit_bytes_ = 0;  // 0 before the first piece
  bool big_endian_ = false;
  int64_t lines_taken_ = 0;
};

// decode_text of a file of at most `max_bytes`.
std::string read_text_file(const std::string& path, uint64_t max_bytes);

}  // namespace millrace
