// bench out-of-core: one large matrix product on two emulated devices, the second at half the speed
// of the first, with each setting of the tile cache.
#include <fmt/format.h>

#include <algorithm>
#include <ctime>
#include <string>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/methods/out_of_core/emulated_devices.h"
#include "millrace/methods/out_of_core/tiled_matmul.h"
#include "millrace/tools/bench/bench.h"

namespace millrace::bench {
namespace {

// The arenas together hold less than a third of the three matrices. The speeds add up to less than
// one core, so that the machine does not limit them.
OutOfCoreConfig unequal_devices(TileCaching cache) {
  return {.speeds = {0.4, 0.2},
          .memory_bytes = 32'000'000,
          .host_bytes_per_s = 4e8,
          .peer_bytes_per_s = 16e8,
          .cache = cache};
}

// The runs of one setting of the cache.
struct CacheRuns {
  OutOfCoreConfig config;
  std::vector<double> times_s = {};
  std::vector<double> efficiencies = {};
  std::vector<double> task_ratios = {};
  std::vector<double> host_bytes = {};  // in both directions
  std::vector<double> peer_bytes = {};

  // `in_core_s`: the product's CPU time on one core, without tiles or copies.
  void run(const kernels::Matmul& product, double in_core_s) {
    const double start_s = monotonic_s();
    const std::vector<kernels::TileDeviceWork> work =
        kernels::tiled_matmul(product, config, kernels::emulated_devices(config));
    times_s.push_back(monotonic_s() - start_s);
    efficiencies.push_back(in_core_s / (config.speeds[0] + config.speeds[1]) / times_s.back());
    const kernels::TileDeviceWork& fast = work[0];
    const kernels::TileDeviceWork& slow = work[1];
    task_ratios.push_back(static_cast<double>(fast.tasks) /
                          static_cast<double>(std::max<int64_t>(slow.tasks, 1)));
    host_bytes.push_back(static_cast<double>(fast.bytes_from_host + fast.bytes_to_host +
                                             slow.bytes_from_host + slow.bytes_to_host));
    peer_bytes.push_back(static_cast<double>(fast.bytes_from_peers + slow.bytes_from_peers));
  }

  std::vector<std::string> cells() const {
    const auto with_range = [](const std::vector<double>& values) {
      const auto [lowest, highest] = std::ranges::minmax(values);
      return fmt::format("{:.2f} ({:.2f} to {:.2f})", interpolated_median(values), lowest, highest);
    };
    return {to_string(config.cache),
            format_seconds(interpolated_median(times_s)),
            with_range(efficiencies),
            with_range(task_ratios),
            format_bytes(interpolated_median(host_bytes)),
            format_bytes(interpolated_median(peer_bytes))};
  }

  Value medians() const {
    Value row = Value::map();
    row.set("config", millrace::to_value(config));
    row.set("time_s", Value::of(interpolated_median(times_s)));
    row.set("efficiency", Value::of(interpolated_median(efficiencies)));
    row.set("task_ratio", Value::of(interpolated_median(task_ratios)));
    row.set("host_bytes", Value::of(interpolated_median(host_bytes)));
    row.set("peer_bytes", Value::of(interpolated_median(peer_bytes)));
    return row;
  }
};

}  // namespace

void bench_out_of_core(const BenchArgs& args, Output& output, Value& answer) {
  constexpr int64_t kSize = 4096;
  const std::vector<float> left(kSize * kSize, 0.5F);
  const std::vector<float> right(kSize * kSize, 0.25F);
  std::vector<float> out(kSize * kSize);
  const kernels::Matmul product = {
      {kSize, kSize, kSize}, {left.data(), kSize}, {right.data(), kSize}, {out.data(), kSize}};

  std::vector<CacheRuns> settings;
  for (const TileCaching cache : {TileCaching::kNone, TileCaching::kOwn, TileCaching::kPeer}) {
    settings.push_back({unequal_devices(cache)});
  }
  std::vector<double> in_core_s;
  for (int repeat = 0; repeat < args.repeats; ++repeat) {
    output.progress(fmt::format("run {} of {}", repeat + 1, args.repeats));
    const std::clock_t start = std::clock();
    kernels::matmul(product);
    in_core_s.push_back(static_cast<double>(std::clock() - start) / CLOCKS_PER_SEC);
    for (CacheRuns& setting : settings) {
      setting.run(product, in_core_s.back());
    }
  }
  output.end_progress();

  TextTable table(
      {"cache", "time", "efficiency", "tasks, fast / slow", "host traffic", "peer traffic"});
  Value rows = Value::list();
  for (const CacheRuns& setting : settings) {
    table.row(setting.cells());
    rows.push(setting.medians());
  }
  output.text(table.str());
  output.text(fmt::format(
      "matrices of {0} x {0} on emulated devices of speeds 0.4 and 0.2; efficiency is the ideal "
      "time "
      "over the measured one, and the ideal time is that of one core without tiles ({1}) / 0.6\n",
      kSize, format_seconds(interpolated_median(in_core_s))));
  answer.set("size", Value::of(kSize));
  answer.set("in_core_s", Value::of(interpolated_median(in_core_s)));
  answer.set("settings", rows);
}

}  // namespace millrace::bench
