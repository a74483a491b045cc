// millrace bench WHAT: alternating runs, medians, ratios within one run of the command.
#include "millrace/tools/bench/bench.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/runtime/profiler/measure_cluster.h"

namespace millrace::bench {

#define BENCH(title, run, ...) void run(const BenchArgs& args, Output& output, Value& answer);
#include "millrace/methods/registered.def"
#undef BENCH

namespace {

struct BenchPart {
  std::string_view name;
  void (*run)(const BenchArgs&, Output&, Value&);
  bool has_heading = true;
};

std::vector<BenchPart> bench_parts() {
  std::vector<BenchPart> parts = {{"emulation", bench_emulation},
                                  {"rules", bench_rules},
                                  {"rule-overhead", bench_rule_overhead},
                                  {"lstm", bench_lstm},
                                  // Its second process keeps silent.
                                  {"collectives", bench_collectives, false}};
  const std::vector<std::pair<BenchEntry, decltype(BenchPart::run)>> added = {
#define BENCH(title, run, ...) {BenchEntry{.name = title, __VA_ARGS__}, run},
#include "millrace/methods/registered.def"
#undef BENCH
  };
  for (const auto& [entry, run] : added) {
    const auto previous = std::ranges::find(parts, entry.after, &BenchPart::name);
    parts.insert(previous == parts.end() ? previous : previous + 1,
                 BenchPart{entry.name, run, !entry.simulated});
  }
  return parts;
}

}  // namespace

RunConfig bench_config(const std::string& model) {
  RunConfig config;
  config.name = "bench";
  config.model.name = model;
  if (model == "mlp") {
    config.model.options.set("width", Value::of(2048));
  }
  config.data.name = "synthetic";
  config.data.options.set("samples", Value::of(4096));
  config.data.options.set("test_samples", Value::of(128));
  config.parallel.workers = 1;
  config.parallel.threads = 1;  // a worker stands for one core
  config.parallel.plan = "data-parallel";
  config.parallel.schedule = "1f1b";
  config.train.batch = 128;
  config.train.lr = 0.01;
  config.train.momentum = 0.9;
  return config;
}

int run_bench(const BenchArgs& args, Output& output) {
  const std::vector<BenchPart> parts = bench_parts();
  if (args.repeats < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("--repeats {}: expected at least 1", args.repeats));
  }
  for (const BenchPart& part : parts) {
    if (args.what == part.name) {
      Value answer = Value::map();
      answer.set("bench", Value::of(args.what));
      answer.set("machine", Value::of(machine_name()));
      answer.set("repeats", Value::of(args.repeats));
      if (part.has_heading) {
        output.text(
            fmt::format("{}; median of {} alternating runs\n", machine_name(), args.repeats));
      }
      part.run(args, output, answer);
      output.end_progress();
      output.document(answer);
      return 0;
    }
  }
  std::vector<std::string> names;
  for (const BenchPart& part : parts) {
    names.emplace_back(part.name);
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("unknown benchmark `{}`; available: {}{}", args.what, join(names, ", "),
                          did_you_mean(args.what, names)));
}

}  // namespace millrace::bench
