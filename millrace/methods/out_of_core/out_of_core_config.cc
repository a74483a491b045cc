#include "millrace/methods/out_of_core/out_of_core_config.h"

#include <fmt/format.h>

#include <array>
#include <string>

#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/limits.h"

namespace millrace {
namespace {

double number_between(Reader& reader, const char* key, double least, double most, double fallback) {
  const double value = reader.number(key, fallback);
  if (value < least || value > most) {
    throw reader.error(key, fmt::format("expected {:g} to {:g}, found {}", least, most, value));
  }
  return value;
}

std::vector<double> tile_device_speeds(Reader& reader) {
  constexpr std::size_t kMostDevices = 64;
  constexpr double kLeastSpeed = 0.01;
  std::vector<double> speeds = reader.numbers("speeds");
  if (speeds.empty() || speeds.size() > kMostDevices) {
    throw reader.error("speeds", fmt::format("expected the speeds of 1 to {} devices, found {}",
                                             kMostDevices, speeds.size()));
  }
  for (const double speed : speeds) {
    if (speed < kLeastSpeed || speed > 1) {
      throw reader.error(
          "speeds",
          fmt::format("expected speeds from {} to 1 (a CPU core), found {}", kLeastSpeed, speed));
    }
  }
  return speeds;
}

TileCaching tile_caching_from(Reader& reader, TileCaching fallback) {
  const std::string name = reader.text("cache", to_string(fallback));
  for (const TileCaching caching : {TileCaching::kNone, TileCaching::kOwn, TileCaching::kPeer}) {
    if (name == to_string(caching)) {
      return caching;
    }
  }
  throw reader.error("cache", "expected none, own or peer, found " + in_quotes(name));
}

}  // namespace

const char* to_string(TileCaching caching) {
  constexpr std::array kNames = {"none", "own", "peer"};
  return kNames.at(static_cast<std::size_t>(caching));
}

OutOfCoreConfig out_of_core_config_from(Reader reader) {
  constexpr double kMostBytes = 1e18;
  constexpr int64_t kLargestTile = 16384;
  constexpr double kLongestTimeoutS = 1e6;
  OutOfCoreConfig config;
  if (reader.raw("speeds") != nullptr) {
    config.speeds = tile_device_speeds(reader);
  }
  config.memory_bytes = static_cast<int64_t>(number_between(
      reader, "memory_bytes", 1, kMostBytes, static_cast<double>(config.memory_bytes)));
  config.host_bytes_per_s =
      number_between(reader, "host_bytes_per_s", 1, kMostBytes, config.host_bytes_per_s);
  config.peer_bytes_per_s =
      number_between(reader, "peer_bytes_per_s", 1, kMostBytes, config.peer_bytes_per_s);
  config.tile = bounded_count(reader, "tile", 1, kLargestTile, config.tile);
  config.cache = tile_caching_from(reader, config.cache);
  config.timeout_s = number_between(reader, "timeout_s", 1e-3, kLongestTimeoutS, config.timeout_s);
  reader.finish();
  return config;
}

Value to_value(const OutOfCoreConfig& config) {
  Value table = Value::map();
  table.set("speeds", value_list(config.speeds));
  table.set("memory_bytes", Value::of(config.memory_bytes));
  table.set("host_bytes_per_s", Value::of(config.host_bytes_per_s));
  table.set("peer_bytes_per_s", Value::of(config.peer_bytes_per_s));
  table.set("tile", Value::of(config.tile));
  table.set("cache", Value::of(to_string(config.cache)));
  table.set("timeout_s", Value::of(config.timeout_s));
  return table;
}

std::optional<OutOfCoreConfig> out_of_core_config_of(const TrainConfig& train) {
  const Value* table = train.method_options.find("out_of_core");
  if (table == nullptr) {
    return std::nullopt;
  }
  const Document document{"train.out_of_core", *table};
  return out_of_core_config_from(Reader(document));
}

}  // namespace millrace
