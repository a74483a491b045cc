// Reads metrics.jsonl line by line.
#pragma once

#include <functional>
#include <string>
#include <string_view>

namespace millrace::internal {

// Calls `visit` with each line that is not empty, without its newline. `torn`: the line has none,
// so a killed run may have written only a part of it. An Error from `visit` is rethrown as kBadFile
// with the line's number, and with `remedy` after its message.
void for_each_metrics_line(const std::string& path, std::string_view remedy,
                           const std::function<void(std::string_view line, bool torn)>& visit);

}  // namespace millrace::internal
