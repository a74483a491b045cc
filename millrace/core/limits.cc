#include "millrace/core/limits.h"

#include <fmt/format.h>

#include <iterator>
#include <utility>

namespace millrace {

int64_t bounded_count(Reader& reader, std::string_view key, int64_t least, int64_t most,
                      std::optional<int64_t> fallback) {
  const int64_t value = fallback ? reader.count(key, least, *fallback) : reader.count(key, least);
  if (value > most) {
    throw reader.error(key, fmt::format("expected at most {}, found {}", most, value));
  }
  return value;
}

double bounded_seconds(Reader& reader, std::string_view key, std::optional<double> fallback) {
  const double value = fallback ? reader.quantity(key, *fallback) : reader.quantity(key);
  if (value > kSecondsLimit) {
    throw reader.error(
        key, fmt::format("expected at most {:g} seconds, found {}", kSecondsLimit, value));
  }
  return value;
}

std::optional<std::string> exceeded_limit(const Profile& profile, double factor) {
  if (std::ssize(profile.layers) > kLayerLimit) {
    return fmt::format("the profile has {} layers; the limit is {}", profile.layers.size(),
                       kLayerLimit);
  }
  for (const auto& [key, member] :
       {std::pair("parameter_bytes", &LayerProfile::parameter_bytes),
        std::pair("frozen_bytes", &LayerProfile::frozen_bytes),
        std::pair("output_bytes", &LayerProfile::output_bytes),
        std::pair("stash_bytes", &LayerProfile::stash_bytes),
        std::pair("kept_bytes", &LayerProfile::kept_bytes),
        std::pair("shared_stash_bytes", &LayerProfile::shared_stash_bytes)}) {
    double sum = 0;
    for (const LayerProfile& layer : profile.layers) {
      sum += static_cast<double>(layer.*member);
    }
    const bool is_fixed =
        member == &LayerProfile::parameter_bytes || member == &LayerProfile::frozen_bytes;
    sum *= is_fixed ? 1 : factor;
    if (sum > static_cast<double>(kProfileBytesLimit)) {
      return fmt::format("the layers' {} add up to {:.3g}; the limit is {}", key, sum,
                         kProfileBytesLimit);
    }
  }
  return std::nullopt;
}

}  // namespace millrace
