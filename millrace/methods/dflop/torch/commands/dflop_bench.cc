// bench dflop: the data-aware profile against measurements of test samples, which it was not fitted
// to, and the assignment's loads and solving time.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/methods/dflop/balancing.h"
#include "millrace/methods/dflop/size_profile.h"
#include "millrace/methods/dflop/torch/balanced_feed.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/profiler/profile_model.h"
#include "millrace/tools/bench/bench.h"

namespace millrace::bench {
namespace {

constexpr const char* kDflopRun = R"(
[model]
name = "vlm"
[data]
name = "captioned-images"
images = "synthetic"
[parallel]
workers = 1
threads = 1
[train]
batch = 64
)";

RunConfig dflop_config(const BenchArgs& args) {
  Document document =
      args.config.empty() ? parse_toml(kDflopRun, "bench dflop") : read_document(args.config);
  for (const std::string& setting : args.set) {
    apply_setting(document, setting);
  }
  return checked_document(document, WorkloadSource::kConfig);
}

struct TimedMicrobatch {
  const Dataset* dataset = nullptr;
  std::vector<int64_t> indices{};
  SizeProbe fastest{};
  double fastest_s = std::numeric_limits<double>::infinity();
  double slowest_s = 0;

  void measure(const ResolvedRun& job) {
    ProfileRequest request;
    request.model = &job.model();
    request.dataset = dataset;
    request.indices = indices;
    request.samples = std::ssize(indices);
    request.busy_ranks = job.plan.workers;
    request.threads = job.threads;
    request.train = job.config.train;
    request.seconds = 0.05;
    request.patience = 1;
    request.peak = false;
    SizeProbe probe{{}, profile_model(request)};
    for (const SampleSize& size : sample_sizes(*dataset, indices)) {
      probe.totals.add(size);
    }
    double seconds = 0;
    for (const LayerProfile& layer : probe.profile.layers) {
      seconds += layer.compute_s();
    }
    slowest_s = std::max(slowest_s, seconds);
    if (seconds < fastest_s) {
      fastest_s = seconds;
      fastest = std::move(probe);
    }
  }

  double relative_error(const std::vector<LayerDuration>& layers) const {
    double predicted_s = 0;
    for (const LayerDuration& layer : layers) {
      predicted_s += layer.seconds(fastest.totals);
    }
    return std::abs(predicted_s / fastest_s - 1);
  }
};

std::vector<TimedMicrobatch> probe_microbatches(const Dataset& train, int64_t batch) {
  constexpr int64_t kMostSamples = 8192;
  std::vector<int64_t> indices(static_cast<std::size_t>(std::min(train.size(), kMostSamples)));
  std::iota(indices.begin(), indices.end(), int64_t{0});
  std::vector<TimedMicrobatch> all;
  for (const auto& chosen : choose_probes(sample_sizes(train, indices), batch)) {
    all.push_back({&train, std::vector<int64_t>(chosen.begin(), chosen.end())});
  }
  return all;
}

std::vector<TimedMicrobatch> held_out_microbatches(const Dataset& test) {
  std::vector<TimedMicrobatch> all;
  int64_t next = 0;
  for (const std::size_t samples : {1U, 1U, 1U, 1U, 1U, 1U, 2U, 2U, 4U, 16U}) {
    all.push_back({&test, std::vector<int64_t>(samples)});
    std::ranges::generate(all.back().indices, [&] { return next++ % test.size(); });
  }
  return all;
}

std::string held_out_table(const std::vector<TimedMicrobatch>& held_out) {
  TextTable table({"held-out samples", "images", "tokens", "fastest run", "slowest run"});
  for (const TimedMicrobatch& microbatch : held_out) {
    const SizeTotals& totals = microbatch.fastest.totals;
    table.row({fmt::format("{:.0f}", totals.samples), fmt::format("{:.0f}", totals.images),
               fmt::format("{:.0f}", totals.tokens), format_seconds(microbatch.fastest_s),
               format_seconds(microbatch.slowest_s)});
  }
  return table.str();
}

// The error of the run's own fit includes any change in the machine's speed since then. A second
// fit, to probes that alternate with the test samples, shows the error of the formula.
Value report_held_out(const ResolvedRun& job, const SizedLoad& load, int repeats, Output& output) {
  std::vector<TimedMicrobatch> probed =
      probe_microbatches(*job.data().train, job.config.train.batch);
  std::vector<TimedMicrobatch> held_out = held_out_microbatches(*job.data().test);
  const auto measure = [&job](TimedMicrobatch& microbatch) { microbatch.measure(job); };
  for (int repeat = 1; repeat <= repeats; ++repeat) {
    output.progress(fmt::format("run {} of {}", repeat, repeats));
    std::ranges::for_each(probed, measure);
    std::ranges::for_each(held_out, measure);
  }
  std::vector<SizeProbe> probes(probed.size());
  std::ranges::transform(probed, probes.begin(), &TimedMicrobatch::fastest);

  TextTable table({"fitted to", "median error", "largest error"});
  Value rows = Value::list();
  const auto report = [&](const char* name, const std::vector<LayerDuration>& layers) {
    std::vector<double> errors;
    for (const TimedMicrobatch& microbatch : held_out) {
      errors.push_back(microbatch.relative_error(layers));
    }
    table.row({name, fmt::format("{:.1f}%", 100 * interpolated_median(errors)),
               fmt::format("{:.1f}%", 100 * std::ranges::max(errors))});
    Value row = Value::map();
    row.set("fitted_to", Value::of(name));
    row.set("median_error", Value::of(interpolated_median(errors)));
    row.set("largest_error", Value::of(std::ranges::max(errors)));
    rows.push(row);
  };
  report("the run's probes", load.layers);
  report("alternating probes", fit_durations(probes, load.weights.encoder_layers));
  output.end_progress();
  output.text(fmt::format("{}\npredictions of the fastest runs\n{}", held_out_table(held_out),
                          table.str()));
  return rows;
}

Value report_assignments(const SizedLoad& load, Output& output) {
  TextTable table({"microbatches", "peak load over random", "longest solving time"});
  Value rows = Value::list();
  for (const int microbatches : {2, 4, 8, 16}) {
    double balanced = 0;
    double random = 0;
    double solving_s = 0;
    for (const std::vector<SampleSize>& step : load.steps) {
      const std::vector<SampleLoad> loads = sample_loads(step, load.weights);
      const double start_s = monotonic_s();
      const Assignment assignment = assign_balanced(loads, microbatches);
      solving_s = std::max(solving_s, monotonic_s() - start_s);
      balanced += peak_load(loads, assignment);
      random += peak_load(loads, assign_in_order(loads.size(), microbatches));
    }
    table.row({format_count(microbatches), fmt::format("{:.2f}x", balanced / random),
               format_seconds(solving_s)});
    Value row = Value::map();
    row.set("microbatches", Value::of(microbatches));
    row.set("peak_ratio", Value::of(balanced / random));
    row.set("solving_s", Value::of(solving_s));
    rows.push(row);
  }
  output.text(fmt::format("\n{}", table.str()));
  return rows;
}

}  // namespace

void bench_dflop(const BenchArgs& args, Output& output, Value& answer) {
  const ResolvedRun job = prepare(dflop_config(args), {});
  const auto* load = dynamic_cast<const SizedLoad*>(job.load.get());
  if (load == nullptr || job.data().test == nullptr || job.data().test->size() == 0) {
    throw Error(ErrorCode::kInvalidArgument,
                "this benchmark needs a run without [emulate] whose dataset has sample sizes and "
                "test samples, such as \"captioned-images\"")
        .at_key("data");
  }
  answer.set("predictions", report_held_out(job, *load, args.repeats, output));
  answer.set("assignments", report_assignments(*load, output));
}

}  // namespace millrace::bench
