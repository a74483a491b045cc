#include "millrace/base/text_file.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <climits>
#include <optional>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/file_format.h"
#include "millrace/base/internal/parse.h"

namespace millrace {
namespace {

using namespace std::string_view_literals;

constexpr std::string_view kUtf8Mark = "\xEF\xBB\xBF";

struct TextEncoding {
  std::size_t unit_bytes = 1;  // 2 for UTF-16, 4 for UTF-32
  bool big_endian = false;
};

uint32_t unit_at(std::string_view bytes, std::size_t at, TextEncoding encoding) {
  uint32_t unit = 0;
  for (std::size_t i = 0; i < encoding.unit_bytes; ++i) {
    const std::size_t place = encoding.big_endian ? i : encoding.unit_bytes - 1 - i;
    unit = unit << 8 | static_cast<unsigned char>(bytes[at + place]);
  }
  return unit;
}

int line_at(std::string_view text, std::size_t offset) {
  int line = 1;
  for (std::size_t i = 0; i < offset; ++i) {
    if (text[i] == '\n' || (text[i] == '\r' && text.substr(i + 1, 1) != "\n")) {
      ++line;
    }
  }
  return line;
}

void append_utf8(uint32_t code, std::string& out) {
  if (code < 0x80) {
    out += static_cast<char>(code);
    return;
  }
  const int following = code < 0x800 ? 1 : code < 0x10000 ? 2 : 3;
  out += static_cast<char>((0xFF80U >> following) | (code >> (6 * following)));
  for (int i = following - 1; i >= 0; --i) {
    out += static_cast<char>(0x80U | ((code >> (6 * i)) & 0x3FU));
  }
}

std::optional<TextEncoding> wide_encoding(std::string_view bytes) {
  if (bytes.starts_with("\xFF\xFE\0\0"sv) || bytes.starts_with("\0\0\xFE\xFF"sv)) {
    return TextEncoding{4, bytes[0] == '\0'};
  }
  if (bytes.starts_with("\xFF\xFE") || bytes.starts_with("\xFE\xFF")) {
    return TextEncoding{2, bytes[0] == '\xFE'};
  }
  // Without a mark, UTF-16 shows in the zero byte of each ASCII character.
  const std::string_view start = bytes.substr(0, 4096);
  std::array<std::size_t, 2> zeros = {0, 0};
  for (std::size_t i = 0; i < start.size(); ++i) {
    zeros[i % 2] += start[i] == '\0' ? 1 : 0;
  }
  const auto [fewer, more] = std::minmax(zeros[0], zeros[1]);
  if (more * 6 > start.size() && fewer * 4 < more) {
    return TextEncoding{2, zeros[0] > zeros[1]};
  }
  return std::nullopt;
}

std::string from_wide(std::string_view bytes, TextEncoding encoding, const std::string& file) {
  std::string text;
  std::size_t at = 0;
  const auto damaged = [&] {
    return internal::bad_file(
        file, line_at(text, text.size()),
        fmt::format("the file looks like UTF-{} but is damaged or cut short; save it as UTF-8",
                    8 * encoding.unit_bytes));
  };
  const auto next_unit = [&] {
    if (bytes.size() - at < encoding.unit_bytes) {
      throw damaged();
    }
    const uint32_t unit = unit_at(bytes, at, encoding);
    at += encoding.unit_bytes;
    return unit;
  };
  while (at < bytes.size()) {
    uint32_t code = next_unit();
    if (encoding.unit_bytes == 2 && code >= 0xD800 && code < 0xDC00) {
      const uint32_t low = next_unit();
      if (low < 0xDC00 || low > 0xDFFF) {
        throw damaged();
      }
      code = 0x10000 + ((code - 0xD800) << 10) + (low - 0xDC00);
    }
    if ((code >= 0xD800 && code <= 0xDFFF) || code > 0x10FFFF) {
      throw damaged();
    }
    append_utf8(code, text);
  }
  return text;
}

// Nothing if the bytes are more likely another encoding. Western text has accented letters singly
// or in short runs inside words of ASCII letters; Cyrillic and East Asian encodings have long runs.
std::optional<std::string> from_windows_1252(std::string_view bytes) {
  // Bytes 0x80 to 0x9F. Zero: unassigned, or 0x83, which starts katakana in Shift JIS.
  constexpr std::array<uint16_t, 32> kPunctuation = {
      0x20AC, 0,      0x201A, 0,      0x201E, 0x2026, 0x2020, 0x2021, 0x02C6, 0x2030, 0x0160,
      0x2039, 0x0152, 0,      0x017D, 0,      0,      0x2018, 0x2019, 0x201C, 0x201D, 0x2022,
      0x2013, 0x2014, 0x02DC, 0x2122, 0x0161, 0x203A, 0x0153, 0,      0x017E, 0x0178};
  const auto byte = [&](std::size_t i) -> unsigned {
    return i < bytes.size() ? static_cast<unsigned char>(bytes[i]) : 0;
  };
  const auto is_letter = [&](std::size_t i) { return (byte(i) | 0x20U) - 'a' < 26; };
  std::string text;
  for (std::size_t at = 0; at < bytes.size();) {
    if (byte(at) < 0x80) {
      text += bytes[at++];
      continue;
    }
    const std::size_t begin = at;
    for (; byte(at) >= 0x80; ++at) {
      const uint32_t code = byte(at) < 0xA0 ? kPunctuation[byte(at) - 0x80] : byte(at);
      if (code == 0 || code == 0xFF || internal::utf8_length(bytes, at) != 0) {
        return std::nullopt;
      }
      append_utf8(code, text);
    }
    const bool in_word = (begin > 0 && is_letter(begin - 1)) || is_letter(at);
    if (at - begin > (in_word ? 3U : 1U)) {
      return std::nullopt;
    }
  }
  return text;
}

std::string from_narrow(std::string_view bytes, const std::string& file) {
  const std::size_t invalid = internal::find_invalid_utf8(bytes);
  if (invalid == std::string_view::npos) {
    return std::string(bytes);
  }
  if (std::optional<std::string> text = from_windows_1252(bytes)) {
    return std::move(*text);
  }
  throw internal::bad_file(file, line_at(bytes, invalid),
                           fmt::format("byte 0x{:02x} is not UTF-8, and the file's encoding cannot "
                                       "be told; save the file as UTF-8",
                                       static_cast<unsigned char>(bytes[invalid])));
}

void reject_binary(std::string_view text, const std::string& file) {
  if (const std::size_t zero = text.find('\0'); zero != std::string_view::npos) {
    throw internal::bad_file(
        file, line_at(text, zero),
        "expected text, found binary data (a NUL byte); save the file as plain text in UTF-8");
  }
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

// Up to the last line end that no later byte can extend.
std::string_view whole_lines(std::string_view bytes, TextEncoding encoding) {
  uint32_t following = '\n';
  for (std::size_t units = bytes.size() / encoding.unit_bytes; units > 0; --units) {
    const uint32_t unit = unit_at(bytes, (units - 1) * encoding.unit_bytes, encoding);
    if (unit == '\n' || (unit == '\r' && following != '\n' && following != '\r')) {
      return bytes.substr(0, units * encoding.unit_bytes);
    }
    following = unit;
  }
  return {};
}

std::string decode_lines(std::string_view bytes, TextEncoding encoding, const std::string& file) {
  std::string text;
  if (encoding.unit_bytes > 1) {
    text = from_wide(bytes, encoding, file);
    reject_binary(text, file);
  } else {
    reject_binary(bytes, file);
    text = from_narrow(bytes, file);
  }
  if (text.ends_with('\x1A')) {  // the end-of-file mark that Windows' `copy` appends
    text.pop_back();
  }
  normalize_lines(text);
  return text;
}

}  // namespace

void TextDecoder::detect_encoding(std::string_view start) {
  if (const FileFormat* format = binary_format(start);
      format != nullptr || start.starts_with("{\\rtf")) {
    throw internal::bad_file(
        file_, 0,
        fmt::format("expected text, found {}; save it as plain text in UTF-8",
                    format != nullptr ? format->name : "a Rich Text document"));
  }
  const TextEncoding encoding = wide_encoding(start).value_or(TextEncoding{});
  unit_bytes_ = encoding.unit_bytes;
  big_endian_ = encoding.big_endian;
}

std::string TextDecoder::take_lines(std::string_view& bytes, bool is_last) {
  if (unit_bytes_ == 0) {
    detect_encoding(bytes);
  }
  const TextEncoding encoding{unit_bytes_, big_endian_};
  const std::string_view lines = is_last ? bytes : whole_lines(bytes, encoding);
  bytes.remove_prefix(lines.size());
  try {
    std::string text = decode_lines(lines, encoding, file_);
    lines_taken_ += std::ranges::count(text, '\n');
    return text;
  } catch (const Error& error) {
    const int64_t line = std::min<int64_t>(lines_taken_ + error.line().value_or(0), INT_MAX);
    throw internal::bad_file(file_, static_cast<int>(line), error.message());
  }
}

std::string decode_text(std::string_view bytes, const std::string& file) {
  return TextDecoder(file).take_lines(bytes, true);
}

std::string read_text_file(const std::string& path, uint64_t max_bytes) {
  return decode_text(read_file(path, max_bytes), path);
}

}  // namespace millrace
