// Text files as editors and spreadsheets save them. Configuration, CSV, hosts, schedule and graph
// files are all decoded here, so their parsers see only UTF-8 with "\n" line ends.
#pragma once

#include <iconv.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>

namespace millrace {

// Of a file without a byte order mark.
struct TextEncoding {
  std::string name = "utf-8";  // as iconv knows it
  std::string key{};  // the setting that gives the name, for errors; empty if there is none
};

// Accepts UTF-8, and UTF-16 or UTF-32 with a byte order mark. Line ends may be LF, CRLF or CR.
// Throws Error(kBadFile), naming `file` and the line, for any other bytes. Pure.
std::string decode_text(std::string_view bytes, const std::string& file);

// decode_text for a file that is read piece by piece. The first piece should have 512 bytes or
// more.
class TextDecoder {
 public:
  explicit TextDecoder(std::string file, TextEncoding encoding = {})
      : file_(std::move(file)), encoding_(std::move(encoding)) {}

  // Removes the whole characters from the start of `bytes`, and returns the lines that they
  // complete, or all the remaining text if the bytes are the file's last.
  std::string take_lines(std::string_view& bytes, bool is_last);
  std::size_t pending_bytes() const { return pending_.size(); }  // of the unfinished line

 private:
  void open(std::string_view start);
  void convert(std::string_view& bytes, bool is_last);
  [[noreturn]] void reject(std::size_t offset, const std::string& cause) const;

  std::string file_;
  TextEncoding encoding_;
  std::unique_ptr<std::remove_pointer_t<iconv_t>, int (*)(iconv_t)> converter_{nullptr, nullptr};
  std::string pending_;  // decoded, and not yet returned
  int64_t lines_taken_ = 0;
};

// decode_text of a file of at most `max_bytes`.
std::string read_text_file(const std::string& path, uint64_t max_bytes);

}  // namespace millrace
