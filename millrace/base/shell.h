// Quoting for a POSIX shell. Every command that Millrace prints or gives to a shell goes through
// it.
#pragma once

#include <string>
#include <string_view>
#include <vector>

namespace millrace {

// `word` as one argument: unchanged if a shell reads it literally, else in single quotes.
std::string shell_quoted(std::string_view word);

// The words, each quoted, with spaces between them.
std::string shell_command(const std::vector<std::string>& words);

// `path` as an argument that no program takes for a flag: "-a" becomes "./-a". It is not quoted.
std::string path_argument(const std::string& path);

}  // namespace millrace
