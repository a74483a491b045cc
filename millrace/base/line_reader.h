// The lines of a text file of any size, plain or gzipped, decoded as in base/text_file.h.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/base/gz_file.h"
#include "millrace/base/text_file.h"

namespace millrace {

// Errors are Error(kBadFile) and name the file.
class LineReader {
 public:
  static constexpr std::size_t kMaxLineBytes = std::size_t{64} << 20;

  // `bytes`, if given, are read in place of the file. They are not gzipped, and must outlive this.
  explicit LineReader(const std::string& path, std::optional<std::string_view> bytes = {},
                      TextEncoding encoding = {});

  // The file's first bytes, not decoded. Call it at most once, before the other methods.
  std::string_view first_bytes(std::size_t count);
  // The next line without its end, valid until the next call.
  std::optional<std::string_view> next();
  // Some of the lines that next() will return; empty only at the end of the file.
  std::string_view peek();

  const std::string& path() const { return path_; }
  int line() const { return line_; }       // of the last line returned, from 1
  Error error(std::string message) const;  // at that line

 private:
  std::size_t read(char* out, std::size_t wanted);

  std::string path_;
  std::optional<GzFile> file_;
  std::string_view bytes_;  // not yet read, if there is no file
  TextDecoder decoder_;
  std::string undecoded_;
  std::string text_;
  std::size_t position_ = 0;  // in text_
  bool at_end_ = false;
  int line_ = 0;
};

}  // namespace millrace
