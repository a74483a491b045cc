// Text files as editors and spreadsheets save them. Configuration, CSV, hosts, schedule and graph
// files are all decoded here, so their parsers see only UTF-8 with "\n" line ends.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

namespace millrace {

// Accepts UTF-8, UTF-16 with or without a byte order mark, UTF-32 with one, and Windows-1252 where
// the text looks Western European. Line ends may be LF, CRLF or CR. Throws Error(kBadFile), naming
// `file`, for binary data and for text whose encoding cannot be told. Pure.
std::string decode_text(std::string_view bytes, const std::string& file);

// decode_text of a file of at most `max_bytes`.
std::string read_text_file(const std::string& path, uint64_t max_bytes);

// The kind of binary file that starts with these bytes, such as "an xz archive". Empty if unknown.
std::string_view binary_format(std::string_view start);

}  // namespace millrace
