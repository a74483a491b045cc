// Limits that several readers share, and reading a number that has a limit. docs/limits.md lists
// all limits.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "millrace/base/document.h"
#include "millrace/core/profile.h"

namespace millrace {

// Ranks, workers, devices or stages.
inline constexpr int64_t kRankLimit = int64_t{1} << 20;
// Intra-op threads of a rank.
inline constexpr int64_t kThreadLimit = 1024;
// Microbatches per step, in a plan or a configuration.
inline constexpr int64_t kMicrobatchLimit = int64_t{1} << 30;
// Stages x microbatches of one schedule. Each pair becomes two or three actions in memory.
inline constexpr int64_t kScheduleSizeLimit = int64_t{1} << 22;
// Layers of a profile.
inline constexpr int64_t kLayerLimit = 100'000;
// Each byte count of a profile, summed over its layers. Multiples of it still fit 64 bits.
inline constexpr int64_t kProfileBytesLimit = int64_t{1} << 50;
// Times of a profile or a cluster. Bandwidths and speeds must reach its inverse, so that every
// predicted time is finite.
inline constexpr double kSecondsLimit = 1e15;

// Reader::count and Reader::quantity with an upper limit. Without a fallback the key is required.
int64_t bounded_count(Reader& reader, std::string_view key, int64_t least, int64_t most,
                      std::optional<int64_t> fallback = std::nullopt);
double bounded_seconds(Reader& reader, std::string_view key,
                       std::optional<double> fallback = std::nullopt);

// Describes the limit that the profile exceeds with `factor` times its samples, if there is one.
std::optional<std::string> exceeded_limit(const Profile& profile, double factor = 1);

}  // namespace millrace
