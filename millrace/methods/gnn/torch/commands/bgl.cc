// bench bgl: what each of BGL's three techniques gains on a graph of communities. Counts are exact,
// accuracies come from training, and the loader's stages run on emulated cores.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <numeric>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/comm/transport/pause.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/sampling/placement.h"
#include "millrace/methods/gnn/sampling/subgraph_loader.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/prepare/graph_config.h"
#include "millrace/methods/gnn/torch/runtime/graph_mode.h"
#include "millrace/planning/config/load.h"
#include "millrace/tools/bench/bench.h"

namespace millrace::bench {
namespace {

constexpr const char* kBglRun = R"(
[model]
name = "graphsage"
layers = 2
width = 64
[data]
name = "communities"
nodes = 100000
[parallel]
graph = "bgl"
workers = 4
[graph]
fanouts = [10, 5]
cache_share = 0.1
[train]
batch = 128
epochs = 2
)";

RunConfig bgl_config(const BenchArgs& args) {
  Document document =
      args.config.empty() ? parse_toml(kBglRun, "bench bgl") : read_document(args.config);
  for (const std::string& setting : args.set) {
    apply_setting(document, setting);
  }
  RunConfig config = checked_document(document, WorkloadSource::kConfig);
  if (graph_method_of(config.parallel) != GraphMethod::kBgl) {
    throw Error(ErrorCode::kInvalidArgument, "this benchmark needs graph = \"bgl\"")
        .at_key("parallel.graph");
  }
  return config;
}

std::string bgl_percent(double ratio) { return fmt::format("{:.1f}%", 100 * ratio); }

struct LoadedEpoch {
  gnn::SamplingCounts counts;
  std::array<double, gnn::SubgraphLoader::kNumStages> work_s = {};  // of the last replica
};

LoadedEpoch load_first_epoch(const gnn::Sampling& sampling) {
  LoadedEpoch epoch;
  for (int replica = 0; replica < sampling.setup.replicas; ++replica) {
    gnn::SubgraphLoader loader(sampling, replica, /*threads=*/0);
    for (int64_t step = 0; step < sampling.order.steps_per_epoch(); ++step) {
      loader.take(step);
    }
    epoch.counts += loader.counts();
    epoch.work_s = loader.work_s();
  }
  return epoch;
}

// The time per item of a pipeline whose stages sleep, so that it needs no core per thread.
double emulated_item_s(std::span<const double> work_s, const std::vector<int>& threads) {
  const int64_t window = 2 * std::accumulate(threads.begin(), threads.end(), 0);
  const int64_t items = 20 * window;
  const AbortFlag never;
  std::vector<gnn::StagePipeline::Stage> stages;
  for (std::size_t s = 0; s < threads.size(); ++s) {
    const auto work = [&never, seconds = work_s[s]](int64_t /*item*/) {
      pause_until(monotonic_s() + seconds, never);
    };
    stages.push_back({work, threads[s]});
  }
  gnn::StagePipeline pipeline(std::move(stages), window + items, window);
  double start_s = 0;
  for (int64_t item = 0; item < window + items; ++item) {
    if (item == window) {  // the pipeline has filled
      start_s = monotonic_s();
    }
    pipeline.next();
  }
  return (monotonic_s() - start_s) / static_cast<double>(items);
}

class BglBench {
 public:
  BglBench(const BenchArgs& args, Output& output)
      : repeats_(args.repeats),
        output_(output),
        config_(bgl_config(args)),
        workload_(load_workload(config_)) {
    settle_graph_config(config_, workload_);
    if (graph().test.empty()) {
      throw Error(ErrorCode::kInvalidArgument, "this benchmark needs a graph with test nodes")
          .at_key("data");
    }
  }

  Value caches() const {
    TextTable table({"ordering", "sequences", "cache policy", "hit ratio", "rows read"});
    Value rows = Value::list();
    for (const char* ordering : {"random", "proximity"}) {
      for (const char* policy : {"degree", "fifo"}) {
        output_.progress(fmt::format("ordering {}, cache policy {}", ordering, policy));
        gnn::SamplingSetup setup = one_replica();
        setup.config.ordering = ordering;
        setup.config.cache_policy = policy;
        const gnn::Sampling sampling(graph(), setup);
        const gnn::SamplingCounts counts = load_first_epoch(sampling).counts;
        table.row({ordering, format_count(sampling.order.num_sequences()), policy,
                   bgl_percent(counts.hit_ratio()), format_count(counts.rows - counts.hits)});
        Value row = Value::map();
        row.set("ordering", Value::of(ordering));
        row.set("sequences", Value::of(sampling.order.num_sequences()));
        row.set("cache_policy", Value::of(policy));
        row.set("hit_ratio", Value::of(counts.hit_ratio()));
        row.set("rows_read", Value::of(counts.rows - counts.hits));
        rows.push(row);
      }
    }
    print("feature cache of one replica, first epoch", table);
    return rows;
  }

  Value partitioners() const {
    TextTable table({"partitioner", "cross-partition requests", "of all", "training imbalance"});
    Value rows = Value::list();
    for (const char* partitioner : {"random", "bgl", "metis"}) {
      output_.progress(fmt::format("partitioner {}", partitioner));
      gnn::SamplingSetup setup = one_replica();
      setup.replicas = config_.parallel.workers;
      setup.config.partitioner = partitioner;
      const gnn::Sampling sampling(graph(), setup);
      const gnn::SamplingCounts counts = load_first_epoch(sampling).counts;
      const double imbalance = gnn::training_imbalance(graph(), sampling.owners, setup.replicas);
      table.row({partitioner, format_count(counts.cross_partition),
                 bgl_percent(counts.cross_partition_ratio()), bgl_percent(imbalance)});
      Value row = Value::map();
      row.set("partitioner", Value::of(partitioner));
      row.set("requests", Value::of(counts.requests));
      row.set("cross_partition_requests", Value::of(counts.cross_partition));
      row.set("training_imbalance", Value::of(imbalance));
      rows.push(row);
    }
    print(fmt::format("{}, first epoch", counted(config_.parallel.workers, "partition")), table);
    return rows;
  }

  Value accuracies() const {
    TextTable table({"ordering", "test accuracy", "lowest", "highest"});
    Value rows = Value::list();
    for (const char* ordering : {"random", "proximity"}) {
      RunConfig config = config_;
      GraphConfig options = graph_options_of(config);
      options.ordering = ordering;
      set_graph_options(config, options);
      std::vector<double> found;
      for (int repeat = 0; repeat < repeats_; ++repeat) {
        output_.progress(fmt::format("training in {} order, seed {}", ordering, config.train.seed));
        found.push_back(trained_accuracy(config));
        ++config.train.seed;
      }
      table.row({ordering, bgl_percent(interpolated_median(found)),
                 bgl_percent(std::ranges::min(found)), bgl_percent(std::ranges::max(found))});
      Value row = Value::map();
      row.set("ordering", Value::of(ordering));
      row.set("accuracy", Value::of(interpolated_median(found)));
      rows.push(row);
    }
    print(fmt::format("one worker, {}, {}", counted(config_.train.epochs, "epoch"),
                      counted(repeats_, "seed")),
          table);
    return rows;
  }

  Value allocations() const {
    constexpr int kStages = gnn::SubgraphLoader::kNumStages;
    constexpr int kDefaultThreads = 12;
    constexpr double kEmulatedSPerThread = 2e-3;  // long enough for a sleep to be accurate
    output_.progress("loader stages");
    const int total = graph_options_of(config_).loader_threads > 0
                          ? graph_options_of(config_).loader_threads
                          : kDefaultThreads;
    const auto measured_s = load_first_epoch(gnn::Sampling(graph(), one_replica())).work_s;
    const double scale =
        total * kEmulatedSPerThread / std::accumulate(measured_s.begin(), measured_s.end(), 0.0);
    std::vector<double> work_s;
    std::vector<int> even;
    for (int stage = 0; stage < kStages; ++stage) {
      work_s.push_back(measured_s[stage] * scale);
      even.push_back((total + stage) / kStages);
    }
    const std::array threads = {even, gnn::allocate_threads(work_s, total)};
    std::array<std::vector<double>, 2> items_s;
    for (int run = 0; run < 2 * repeats_; ++run) {
      items_s[run % 2].push_back(emulated_item_s(work_s, threads[run % 2]));
    }
    TextTable table({"allocation", "threads", "predicted", "emulated", "speedup"});
    Value rows = Value::list();
    for (std::size_t way = 0; way < threads.size(); ++way) {
      const char* name = way == 0 ? "even" : "brute force";
      const double predicted_s = gnn::bottleneck_s(work_s, threads[way]);
      const double item_s = interpolated_median(items_s[way]);
      table.row({name, fmt::format("{}", fmt::join(threads[way], ", ")),
                 format_seconds(predicted_s), format_seconds(item_s),
                 fmt::format("{:.2f}x", interpolated_median(items_s[0]) / item_s)});
      Value row = Value::map();
      row.set("allocation", Value::of(name));
      row.set("predicted_s", Value::of(predicted_s));
      row.set("measured_s", Value::of(item_s));
      rows.push(row);
    }
    print(fmt::format("time per microbatch on {} emulated cores: the stages sleep {:.1f}x their "
                      "measured times\n(sampling {}, building {}, features {})",
                      total, scale, format_seconds(measured_s[0]), format_seconds(measured_s[1]),
                      format_seconds(measured_s[2])),
          table);
    return rows;
  }

 private:
  const gnn::Graph& graph() const { return *gnn::graph_of(*workload_.data.train); }

  gnn::SamplingSetup one_replica() const {
    return {.config = graph_options_of(config_),
            .hops = workload_.model.num_hops(),
            .batch = config_.train.batch,
            .drop_last = config_.train.drop_last,
            .seed = config_.train.seed};
  }

  double trained_accuracy(const RunConfig& config) const {
    Plan plan;
    plan.workers = 1;
    plan.stages = {{workload_.model.layer_names(), {0}}};
    set_graph_plan(plan, graph_options_of(config).plan_for(GraphMethod::kBgl));
    RunConfig own = config;
    GraphConfig options = graph_options_of(config);
    options.loader_threads = 0;
    set_graph_options(own, options);
    Session session(session_setup(workload_.model, plan, own, &workload_.data));
    const std::unique_ptr<BatchSource> source = session.data_mode().source(*workload_.data.train);
    const int64_t steps = source->steps_per_epoch();
    for (int64_t epoch = 0; epoch < config.train.epochs; ++epoch) {
      session.train(*source, epoch * steps, steps, {});
    }
    const LossSums sums = dynamic_cast<GraphMode&>(session.data_mode())
                              .evaluate_nodes({std::span(graph().test)})
                              .front();
    return static_cast<double>(sums.correct) / static_cast<double>(sums.samples);
  }

  void print(const std::string& title, const TextTable& table) const {
    output_.end_progress();
    output_.text(fmt::format("\n{}\n{}", title, table.str()));
  }

  int repeats_;
  Output& output_;
  RunConfig config_;
  Workload workload_;
};

}  // namespace

void bench_bgl(const BenchArgs& args, Output& output, Value& answer) {
  const BglBench bench(args, output);
  answer.set("caches", bench.caches());
  answer.set("partitioners", bench.partitioners());
  answer.set("accuracies", bench.accuracies());
  answer.set("allocations", bench.allocations());
}

}  // namespace millrace::bench
