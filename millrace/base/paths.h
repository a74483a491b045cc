// What a file's name says, and the checks on an output's name that every command makes.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace millrace {

// Whether `path` ends in `suffix`, such as ".csv", in any letter case.
bool has_suffix(std::string_view path, std::string_view suffix);

// Throws Error(kInvalidArgument) if `output` is one of `inputs` under any name, symbolic and hard
// links included, or an existing file below an input that is a folder. Empty paths are ignored, as
// are devices and pipes.
void check_not_an_input(const std::string& output, const std::vector<std::string>& inputs);

// A warning if `path` ends in the suffix of a well-known format that is not among `suffixes`, of
// which the first is the usual one. `content` says what the file holds: "JSON", "a shell script".
std::optional<std::string> misleading_name(const std::string& path, std::string_view content,
                                           const std::vector<std::string>& suffixes);

}  // namespace millrace
