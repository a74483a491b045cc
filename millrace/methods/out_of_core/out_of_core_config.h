// [train.out_of_core]: matrix products run in tiles on emulated devices (docs/accelerators.md).
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "millrace/core/run_config.h"

namespace millrace {

// Where a device looks for a tile before it reads the host's memory.
enum class TileCaching {
  kNone,
  kOwn,   // in its own cache
  kPeer,  // in its own cache, then in those of the other devices
};
const char* to_string(TileCaching caching);  // "none", "own", "peer"

struct OutOfCoreConfig {
  std::vector<double> speeds = {1, 1};  // one per device, as a share of a CPU core's
  int64_t memory_bytes = 32'000'000;    // of each device
  double host_bytes_per_s = 8e9;        // per device and direction
  double peer_bytes_per_s = 16e9;
  int64_t tile = 256;  // rows and columns; the only setting that changes the rounding
  TileCaching cache = TileCaching::kPeer;
  double timeout_s = 60;  // of each wait for a copy
  bool operator==(const OutOfCoreConfig&) const = default;
};

OutOfCoreConfig out_of_core_config_from(Reader reader);
Value to_value(const OutOfCoreConfig& config);
std::optional<OutOfCoreConfig> out_of_core_config_of(const TrainConfig& train);

}  // namespace millrace
