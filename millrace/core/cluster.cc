#include "millrace/core/cluster.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <numeric>
#include <set>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/value_list.h"
#include "millrace/core/limits.h"

namespace millrace {
namespace {

// In memory a free link has infinite bandwidth, so that its time is exactly 0; files have no
// infinity.
constexpr double kInfiniteInFiles = std::numeric_limits<double>::max();

double to_file(double bandwidth) { return std::min(bandwidth, kInfiniteInFiles); }

double positive(Reader& reader, const char* key, const char* unit) {
  const double value = reader.number(key);
  if (value <= 0) {
    throw reader.error(key, fmt::format("expected more than 0 {}, found {}", unit, value));
  }
  return value;
}

// Times are divided by bandwidths and speeds.
void check_rate(const Reader& reader, const char* key, double value) {
  if (value < 1 / kSecondsLimit) {
    throw reader.error(key,
                       fmt::format("expected at least {:g}, found {}", 1 / kSecondsLimit, value));
  }
}

double bandwidth(Reader& reader, const char* key) {
  const double value = positive(reader, key, "bytes per second");
  check_rate(reader, key, value);
  return value == kInfiniteInFiles ? std::numeric_limits<double>::infinity() : value;
}

NetworkLevel level_from(Reader& reader) {
  NetworkLevel level;
  level.size = static_cast<int>(bounded_count(reader, "size", 1, kRankLimit));
  level.bandwidth_bytes_per_s = bandwidth(reader, "bandwidth_bytes_per_s");
  level.latency_s = bounded_seconds(reader, "latency_s", 0.0);
  level.send_s = bounded_seconds(reader, "send_s", 0.0);
  level.send_s_per_byte = bounded_seconds(reader, "send_s_per_byte", 0.0);
  if (reader.raw("all_reduce_bandwidth_bytes_per_s") != nullptr) {
    level.all_reduce_bandwidth_bytes_per_s = bandwidth(reader, "all_reduce_bandwidth_bytes_per_s");
  }
  if (reader.raw("all_reduce_latency_s") != nullptr) {
    level.all_reduce_latency_s = bounded_seconds(reader, "all_reduce_latency_s");
  }
  reader.finish();
  return level;
}

int device(Reader& reader, const char* key, int num_devices) {
  const int64_t value = reader.count(key, 0);
  if (value >= num_devices) {
    throw reader.error(key,
                       fmt::format("expected a device below {}, found {}", num_devices, value));
  }
  return static_cast<int>(value);
}

LinkOverride link_from(Reader& reader, int num_devices) {
  LinkOverride link;
  link.from = device(reader, "from", num_devices);
  link.to = device(reader, "to", num_devices);
  if (link.from == link.to) {
    throw reader.error("to",
                       fmt::format("a link joins two devices, found {} at both ends", link.to));
  }
  link.bandwidth_bytes_per_s = bandwidth(reader, "bandwidth_bytes_per_s");
  link.latency_s = bounded_seconds(reader, "latency_s", 0.0);
  reader.finish();
  return link;
}

std::vector<double> memory_list(Reader& reader, int num_devices) {
  std::vector<double> bytes = reader.numbers("memory_bytes");
  if (std::ssize(bytes) != num_devices) {
    throw reader.error("memory_bytes",
                       fmt::format("expected one number, or one for each of the {}, found {}",
                                   counted(num_devices, "device"), bytes.size()));
  }
  if (const double least = std::ranges::min(bytes); least <= 0) {
    throw reader.error("memory_bytes", fmt::format("expected more than 0 bytes, found {}", least));
  }
  return bytes;
}

void read_device(Cluster& cluster, Reader& reader) {
  const Value* memory = reader.raw("memory_bytes");
  if (memory != nullptr && memory->kind == Value::Kind::kArray) {
    cluster.set_memory(memory_list(reader, cluster.num_devices()));
  } else if (memory != nullptr) {
    cluster.memory_bytes = positive(reader, "memory_bytes", "bytes");
  }
  const Value* speed = reader.raw("relative_speed");
  if (speed != nullptr && speed->kind == Value::Kind::kArray) {
    cluster.relative_speed = reader.numbers("relative_speed");
  } else if (speed != nullptr) {
    cluster.relative_speed = {reader.number("relative_speed")};
  }
  for (const double value : cluster.relative_speed) {
    if (value <= 0) {
      throw reader.error("relative_speed", fmt::format("expected speeds above 0, found {}", value));
    }
    check_rate(reader, "relative_speed", value);
  }
  const std::size_t num_speeds = cluster.relative_speed.size();
  if (num_speeds != 1 && num_speeds != static_cast<std::size_t>(cluster.num_devices())) {
    throw reader.error("relative_speed",
                       fmt::format("expected one number, or one for each of the {}, found {}",
                                   counted(cluster.num_devices(), "device"), num_speeds));
  }
  cluster.action_overhead_s = bounded_seconds(reader, "action_overhead_s", 0.0);
  reader.finish();
}

SpotMarket spot_market_from(Reader reader) {
  SpotMarket spot;
  spot.fraction = reader.number("fraction");
  if (spot.fraction <= 0 || spot.fraction > 1) {
    throw reader.error("fraction", fmt::format("expected the spot price divided by the on-demand "
                                               "price, above 0 and at most 1, found {}",
                                               spot.fraction));
  }
  spot.interruptions_per_hour = reader.quantity("interruptions_per_hour");
  reader.finish();
  return spot;
}

Prices prices_from(Reader reader, int num_devices) {
  constexpr double kPriceLimit = 1e15;
  constexpr const char* kKey = "machine_per_hour";
  Prices prices;
  prices.machine_devices =
      static_cast<int>(bounded_count(reader, "machine_devices", 1, kRankLimit, 1));
  if (num_devices % prices.machine_devices != 0) {
    throw reader.error("machine_devices",
                       fmt::format("expected a divisor of the {}, found {}",
                                   counted(num_devices, "device"), prices.machine_devices));
  }
  const Value* given = reader.raw(kKey);
  prices.machine_per_hour = given != nullptr && given->kind == Value::Kind::kArray
                                ? reader.numbers(kKey)
                                : std::vector<double>{reader.number(kKey)};
  const int machines = prices.machines_for(num_devices);
  if (const auto count = std::ssize(prices.machine_per_hour); count != 1 && count != machines) {
    throw reader.error(kKey, fmt::format("expected one number, or one for each of the {}, "
                                         "found {}",
                                         counted(machines, "machine"), count));
  }
  for (const double price : prices.machine_per_hour) {
    if (price < 0 || price > kPriceLimit) {
      throw reader.error(
          kKey, fmt::format("expected a price from 0 to {:g}, found {}", kPriceLimit, price));
    }
  }
  if (reader.raw("spot") != nullptr) {
    prices.spot = spot_market_from(reader.object("spot"));
  }
  reader.finish();
  return prices;
}

Value prices_value(const Prices& prices) {
  Value table = Value::map();
  table.set("machine_devices", Value::of(prices.machine_devices));
  table.set("machine_per_hour", value_list(prices.machine_per_hour));
  if (prices.spot) {
    Value& spot = table.set("spot", Value::map());
    spot.set("fraction", Value::of(prices.spot->fraction));
    spot.set("interruptions_per_hour", Value::of(prices.spot->interruptions_per_hour));
  }
  return table;
}

// Index of the lowest level whose components hold both devices.
std::size_t common_level(const std::vector<NetworkLevel>& levels, int a, int b) {
  int64_t component = 1;
  for (std::size_t k = 0; k < levels.size(); ++k) {
    component *= levels[k].size;
    if (a / component == b / component) {
      return k;
    }
  }
  MILLRACE_CHECK(false, fmt::format("devices {} and {} are not of one cluster", a, b));
  return 0;
}

const LinkOverride* find_override(const Cluster& cluster, int a, int b) {
  for (const LinkOverride& link : cluster.links) {
    if ((link.from == a && link.to == b) || (link.from == b && link.to == a)) {
      return &link;
    }
  }
  return nullptr;
}

}  // namespace

double Prices::per_hour(int machines) const {
  if (machine_per_hour.size() == 1) {
    return machines * machine_per_hour[0];
  }
  MILLRACE_CHECK(machines >= 0 && machines <= std::ssize(machine_per_hour));
  return std::accumulate(machine_per_hour.begin(), machine_per_hour.begin() + machines, 0.0);
}

int Cluster::num_devices() const {
  int count = 1;
  for (const NetworkLevel& level : levels) {
    count *= level.size;
  }
  return count;
}

double Cluster::speed_of(int device) const {
  MILLRACE_CHECK(device >= 0 && device < num_devices(), fmt::format("no device {}", device));
  return relative_speed.size() == 1 ? relative_speed[0]
                                    : relative_speed.at(static_cast<std::size_t>(device));
}

double Cluster::memory_of(int device) const {
  return device_memory_bytes.empty() ? memory_bytes
                                     : device_memory_bytes.at(static_cast<std::size_t>(device));
}

void Cluster::set_memory(std::vector<double> bytes) {
  MILLRACE_CHECK(!bytes.empty());
  const auto [least, most] = std::ranges::minmax(bytes);
  memory_bytes = least;
  device_memory_bytes = least == most ? std::vector<double>() : std::move(bytes);
}

const NetworkLevel& Cluster::level_between(int a, int b) const {
  MILLRACE_CHECK(a >= 0 && b >= 0 && a != b, fmt::format("no link between {} and {}", a, b));
  return levels[common_level(levels, a, b)];
}

double Cluster::bandwidth_between(int a, int b) const {
  const LinkOverride* link = find_override(*this, a, b);
  return link != nullptr ? link->bandwidth_bytes_per_s : level_between(a, b).bandwidth_bytes_per_s;
}

double Cluster::latency_between(int a, int b) const {
  const LinkOverride* link = find_override(*this, a, b);
  return link != nullptr ? link->latency_s : level_between(a, b).latency_s;
}

double Cluster::all_reduce_s(const std::vector<int>& devices, double bytes) const {
  const std::size_t count = devices.size();
  if (count <= 1) {
    return 0;
  }
  const double rounds = 2.0 * static_cast<double>(count - 1);
  const double moved = rounds / static_cast<double>(count) * bytes;
  // Neighbours of the sorted ring meet at every level that any two of the devices meet at.
  std::vector<int> ring = devices;
  std::sort(ring.begin(), ring.end());
  double slowest = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const int a = ring[i];
    const int b = ring[(i + 1) % count];
    const NetworkLevel& level = level_between(a, b);
    double seconds =
        moved / level.all_reduce_bandwidth_bytes_per_s.value_or(level.bandwidth_bytes_per_s) +
        level.all_reduce_latency_s.value_or(rounds * level.latency_s);
    if (const LinkOverride* link = find_override(*this, a, b)) {
      seconds = moved / link->bandwidth_bytes_per_s + rounds * link->latency_s;
    }
    slowest = std::max(slowest, seconds);
  }
  return slowest;
}

Cluster cluster_from(const Document& document) {
  Reader reader(document);
  // Cluster files are written by hand: the two members are checked where they stand, not asked for.
  if (reader.has("artifact") || reader.has("version")) {
    expect_artifact(reader, "cluster", 1);
  }
  Cluster cluster;
  cluster.measured_on = reader.text("measured_on", "");
  int64_t devices = 1;
  for (Reader& item : reader.objects("level")) {
    cluster.levels.push_back(level_from(item));
    devices *= cluster.levels.back().size;
    if (devices > kRankLimit) {
      throw item.error("size", fmt::format("the levels make more than {} devices", kRankLimit));
    }
  }
  if (cluster.levels.empty()) {
    throw reader.error("level", "expected at least one network level, found none");
  }
  if (reader.raw("device") != nullptr) {
    Reader device_reader = reader.object("device");
    read_device(cluster, device_reader);
  }
  cluster.links = links_from(reader, "link", cluster.num_devices());
  if (reader.raw("price") != nullptr) {
    cluster.prices = prices_from(reader.object("price"), cluster.num_devices());
  }
  reader.finish();
  return cluster;
}

Value to_value(const Cluster& cluster) {
  Value root = Value::map();
  root.set("artifact", Value::of("cluster"));
  root.set("version", Value::of(1));
  if (!cluster.measured_on.empty()) {
    root.set("measured_on", Value::of(cluster.measured_on));
  }
  Value& device = root.set("device", Value::map());
  if (cluster.device_memory_bytes.empty()) {
    device.set("memory_bytes", Value::of(cluster.memory_bytes));
  } else {
    device.set("memory_bytes", value_list(cluster.device_memory_bytes));
  }
  if (cluster.relative_speed.size() == 1) {
    device.set("relative_speed", Value::of(cluster.relative_speed[0]));
  } else {
    device.set("relative_speed", value_list(cluster.relative_speed));
  }
  device.set("action_overhead_s", Value::of(cluster.action_overhead_s));
  Value levels = Value::list();
  for (const NetworkLevel& level : cluster.levels) {
    Value item = Value::map();
    item.set("size", Value::of(level.size));
    item.set("bandwidth_bytes_per_s", Value::of(to_file(level.bandwidth_bytes_per_s)));
    item.set("latency_s", Value::of(level.latency_s));
    if (level.send_s > 0) {
      item.set("send_s", Value::of(level.send_s));
    }
    if (level.send_s_per_byte > 0) {
      item.set("send_s_per_byte", Value::of(level.send_s_per_byte));
    }
    if (level.all_reduce_bandwidth_bytes_per_s) {
      item.set("all_reduce_bandwidth_bytes_per_s",
               Value::of(to_file(*level.all_reduce_bandwidth_bytes_per_s)));
    }
    set_if_given(item, "all_reduce_latency_s", level.all_reduce_latency_s);
    levels.push(std::move(item));
  }
  root.set("level", std::move(levels));
  if (!cluster.links.empty()) {
    root.set("link", to_value(cluster.links));
  }
  if (cluster.prices) {
    root.set("price", prices_value(*cluster.prices));
  }
  return root;
}

std::vector<LinkOverride> links_from(Reader& reader, const char* key, int num_devices) {
  std::vector<LinkOverride> links;
  if (reader.raw(key) == nullptr) {
    return links;
  }
  std::set<std::pair<int, int>> seen;
  for (Reader& item : reader.objects(key)) {
    const LinkOverride link = link_from(item, num_devices);
    if (!seen.insert(std::minmax(link.from, link.to)).second) {
      throw item.error(
          "", fmt::format(
                  "the link between {} and {} is listed twice; one entry covers both directions",
                  link.from, link.to));
    }
    links.push_back(link);
  }
  return links;
}

Value to_value(const std::vector<LinkOverride>& links) {
  Value list = Value::list();
  for (const LinkOverride& link : links) {
    Value item = Value::map();
    item.set("from", Value::of(link.from));
    item.set("to", Value::of(link.to));
    item.set("bandwidth_bytes_per_s", Value::of(to_file(link.bandwidth_bytes_per_s)));
    item.set("latency_s", Value::of(link.latency_s));
    list.push(std::move(item));
  }
  return list;
}

Cluster free_cluster(int workers) {
  Cluster cluster;
  NetworkLevel level;
  level.size = workers;
  level.bandwidth_bytes_per_s = std::numeric_limits<double>::infinity();
  cluster.levels.push_back(level);
  return cluster;
}

}  // namespace millrace
