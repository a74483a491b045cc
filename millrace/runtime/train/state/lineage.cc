#include "millrace/runtime/train/state/lineage.h"

#include <fmt/format.h>

#include <cstdlib>

#include "millrace/base/secure_random.h"

namespace millrace {

std::string new_lineage() {
  constexpr std::size_t kNameLength = 8;
  return random_token().substr(0, kNameLength);
}

std::string lineage_after(const CheckpointManifest& resumed) {
  const std::string before = lineage_of(resumed);
  return before.empty() ? new_lineage()
                        : fmt::format("{}:{} {}", before, resumed.step, new_lineage());
}

std::string lineage_of(const CheckpointManifest& manifest) {
  const auto found = manifest.identity.values.find(kLineageKey);
  return found == manifest.identity.values.end() ? "" : found->second;
}

bool leads_to(const std::string& earlier, int64_t earlier_step, const std::string& later,
              int64_t later_step) {
  if (earlier == later) {
    return earlier_step <= later_step;
  }
  return later.starts_with(earlier + ":") &&
         earlier_step <= std::strtoll(later.c_str() + earlier.size() + 1, nullptr, 10);
}

}  // namespace millrace
