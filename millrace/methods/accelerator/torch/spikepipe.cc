// bench spikepipe: the mappings of methods/accelerator/spikepipe.h on simulated systolic arrays.
#include "millrace/methods/accelerator/spikepipe.h"

#include <fmt/format.h>

#include <limits>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/core/limits.h"
#include "millrace/methods/accelerator/torch/network_shapes.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/workload.h"
#include "millrace/tools/bench/bench.h"

namespace millrace::bench {
namespace {

using accelerator::LayerShape;
using accelerator::LayerTasks;
using accelerator::TaskMapping;

struct SpikepipeRequest {
  accelerator::SystolicArray array{};
  int least_processors = 4;
  int most_processors = 8;
  double traffic_limit = std::numeric_limits<double>::infinity();
  std::vector<std::string> run_settings{};
};

struct SpikepipeNetwork {
  std::string name;
  int64_t batch;
  std::vector<LayerShape> layers;
};

SpikepipeRequest read_spikepipe_request(const BenchArgs& args) {
  SpikepipeRequest request;
  Document document{.file = "--set", .root = Value::map()};
  document.root.set("accelerator", Value::map());
  for (const std::string& setting : args.set) {
    if (setting.starts_with("accelerator.")) {
      apply_setting(document, setting);
    } else if (args.config.empty()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("--set {}: expected accelerator.processors, .rows, .columns or "
                              ".extra_traffic; give a run configuration to change the model",
                              in_quotes(setting)));
    } else {
      request.run_settings.push_back(setting);
    }
  }
  Reader reader = Reader(document).object("accelerator");
  request.array.rows = bounded_count(reader, "rows", 1, 4096, request.array.rows);
  request.array.columns = bounded_count(reader, "columns", 1, 4096, request.array.columns);
  if (const int64_t count = bounded_count(reader, "processors", 1, 64, 1);
      reader.has("processors")) {
    request.least_processors = request.most_processors = static_cast<int>(count);
  }
  request.traffic_limit = reader.quantity("extra_traffic", request.traffic_limit);
  reader.finish();
  return request;
}

SpikepipeNetwork spikepipe_network(const std::string& name, int64_t batch, const Model& model) {
  constexpr int kMostLayers = 256;
  const auto reject = [&model](const std::string& reason) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("model {} cannot be mapped to systolic arrays: {}; use a short chain "
                            "of convolutions and linear layers, such as snn",
                            model.name, reason));
  };
  accelerator::Network network = network_shapes(model);
  if (!network.uncounted.empty()) {
    reject("it uses " + *network.uncounted.begin());
  }
  if (std::ssize(network.layers) > kMostLayers) {
    reject(fmt::format("expected at most {} layers, found {}", kMostLayers, network.layers.size()));
  }
  for (int l = 0; l < std::ssize(network.layers); ++l) {
    const LayerShape& layer = network.layers[l];
    if (layer.source != l - 1 || !layer.skips.empty() || layer.groups > 1) {
      reject(fmt::format("layer {} has a skip connection or several groups", layer.name));
    }
  }
  return {name, batch, std::move(network.layers)};
}

SpikepipeNetwork builtin_snn(const char* name, std::vector<int64_t> input, int64_t classes,
                             const char* options) {
  const Document document = parse_json(options, name);
  Reader reader(document);
  ModelRequest request{
      .options = reader, .input = TensorSpec{std::move(input)}, .num_classes = classes};
  return spikepipe_network(name, 32, find_model("snn").make(request));
}

// By default, networks for inputs of the size of MNIST, N-MNIST and DVS128 Gesture.
std::vector<SpikepipeNetwork> spikepipe_networks(const std::string& file,
                                                 const std::vector<std::string>& settings) {
  if (!file.empty()) {
    const RunConfig config = read_run_config(file, settings);
    const Workload workload = load_workload(config);
    return {spikepipe_network(workload.model.name, config.train.batch, workload.model)};
  }
  return {builtin_snn("small", {1, 28, 28}, 10, "{}"),
          builtin_snn("medium", {2, 34, 34}, 10,
                      R"({"convolutions": 3, "width": 32, "hidden": 256, "time_steps": 8})"),
          builtin_snn("large", {2, 128, 128}, 11,
                      R"({"convolutions": 5, "width": 64, "hidden": 512, "time_steps": 16})")};
}

struct MappingComparison {
  MappingComparison(const std::vector<LayerTasks>& tasks, int count, double traffic_limit)
      : processors(count),
        baseline(accelerator::map_whole_layers(tasks, count)),
        separated(accelerator::map_spikepipe(tasks, count, traffic_limit)),
        extra_traffic(accelerator::extra_traffic(tasks, baseline, separated)) {
    for (const LayerTasks& layer : tasks) {
      memory_bytes += layer.memory_bytes;
    }
  }
  double speedup() const {
    return static_cast<double>(baseline.period_cycles) /
           static_cast<double>(separated.period_cycles);
  }

  int processors;
  TaskMapping baseline;
  TaskMapping separated;
  double extra_traffic;
  double memory_bytes = 0;
};

Value mapping_value(const SpikepipeNetwork& network, const TaskMapping& mapping) {
  Value layers = Value::list();
  for (std::size_t l = 0; l < network.layers.size(); ++l) {
    Value layer = Value::map();
    layer.set("name", Value::of(network.layers[l].name));
    layer.set("stage", Value::of(mapping.stages[l]));
    layer.set("error_processor", Value::of(mapping.errors[l]));
    layer.set("weight_gradient_processor", Value::of(mapping.weight_gradients[l]));
    layer.set("delay", Value::of(mapping.gradient_delay(l)));
    layers.push(std::move(layer));
  }
  Value value = Value::map();
  value.set("period_cycles", Value::of(mapping.period_cycles));
  value.set("link_bytes", Value::of(mapping.link_bytes));
  value.set("layers", std::move(layers));
  return value;
}

Value comparison_value(const SpikepipeNetwork& network, const MappingComparison& comparison) {
  Value value = Value::map();
  value.set("network", Value::of(network.name));
  value.set("processors", Value::of(comparison.processors));
  value.set("speedup", Value::of(comparison.speedup()));
  value.set("extra_traffic", Value::of(comparison.extra_traffic));
  value.set("memory_bytes", Value::of(comparison.memory_bytes));
  value.set("whole_layers", mapping_value(network, comparison.baseline));
  value.set("spikepipe", mapping_value(network, comparison.separated));
  return value;
}

std::string comparison_table(const std::vector<MappingComparison>& comparisons) {
  TextTable table({"processors", "whole layers, cycles", "SpikePipe, cycles", "speedup",
                   "whole layers, links", "SpikePipe, links", "extra traffic"});
  for (const MappingComparison& row : comparisons) {
    table.row({std::to_string(row.processors), format_count(row.baseline.period_cycles),
               format_count(row.separated.period_cycles), fmt::format("{:.2f}x", row.speedup()),
               format_bytes(row.baseline.link_bytes), format_bytes(row.separated.link_bytes),
               fmt::format("{:.2f}%", 100 * row.extra_traffic)});
  }
  return table.str();
}

std::string mapping_table(const SpikepipeNetwork& network, const std::vector<LayerTasks>& tasks,
                          const TaskMapping& mapping) {
  TextTable table({"layer", "forward", "on processor", "error", "on processor", "weight gradient",
                   "on processor", "gradient delay"});
  for (std::size_t l = 0; l < tasks.size(); ++l) {
    table.row({network.layers[l].name, format_count(tasks[l].forward_cycles),
               std::to_string(mapping.stages[l]), format_count(tasks[l].error_cycles),
               std::to_string(mapping.errors[l]), format_count(tasks[l].weight_gradient_cycles),
               std::to_string(mapping.weight_gradients[l]),
               std::to_string(mapping.gradient_delay(l))});
  }
  return table.str();
}

}  // namespace

void bench_spikepipe(const BenchArgs& args, Output& output, Value& answer) {
  const SpikepipeRequest request = read_spikepipe_request(args);
  const std::vector<SpikepipeNetwork> networks =
      spikepipe_networks(args.config, request.run_settings);
  output.text(fmt::format(
      "Simulated, not measured: systolic arrays of {} x {}; cycles and bytes per minibatch.\n"
      "Extra traffic is relative to all memory and link traffic with whole layers.\n",
      request.array.rows, request.array.columns));
  Value rows = Value::list();
  double speedups = 0;
  for (const SpikepipeNetwork& network : networks) {
    const std::vector<LayerTasks> tasks = layer_tasks(network.layers, network.batch, request.array);
    std::vector<MappingComparison> comparisons;
    for (int count = request.least_processors; count <= request.most_processors; ++count) {
      const MappingComparison& comparison =
          comparisons.emplace_back(tasks, count, request.traffic_limit);
      speedups += comparison.speedup();
      rows.push(comparison_value(network, comparison));
    }
    output.text(fmt::format("\nNetwork {}, batch {}:\n{}\nSpikePipe's tasks on {} processors:\n{}",
                            network.name, network.batch, comparison_table(comparisons),
                            request.most_processors,
                            mapping_table(network, tasks, comparisons.back().separated)));
  }
  const double mean = speedups / static_cast<double>(rows.array.size());
  output.text(fmt::format("\nMean simulated speedup: {:.2f}x\n", mean));
  answer.set("simulated", Value::of(true));
  answer.set("mean_speedup", Value::of(mean));
  answer.set("mappings", std::move(rows));
}

}  // namespace millrace::bench
