#include "millrace/methods/gnn/graph_options.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/base/value_list.h"

namespace millrace {
namespace {

void reject_keys_of_other_methods(const Reader& reader, GraphMethod method) {
  for (const std::string& name : graph_method_names()) {
    const Value keys = to_value(GraphConfig(), find_graph_method(name).value());
    for (const auto& member : keys.object) {
      if (name != to_string(method) && reader.has(member.first)) {
        throw reader.error(member.first,
                           fmt::format("this is an option of {0}; set [parallel] graph = \"{0}\", "
                                       "or remove the key",
                                       name));
      }
    }
  }
}

std::string graph_option_among(Reader& reader, const char* key,
                               const std::vector<std::string>& offered,
                               const std::string& fallback) {
  std::string name = reader.text(key, fallback);
  if (std::ranges::count(offered, name) == 0) {
    throw reader.error(
        key, fmt::format("expected one of {}, found {}", join(offered, ", "), in_quotes(name)));
  }
  return name;
}

double graph_cache_share(Reader& reader, const char* key, double fallback) {
  const double share = reader.number(key, fallback);
  if (share < 0 || share > 1) {
    throw reader.error(key, fmt::format("expected 0 to 1, found {}", share));
  }
  return share;
}

void read_sampling_options(Reader& reader, GraphConfig& config) {
  if (reader.raw("fanouts") != nullptr) {
    config.fanouts = reader.integers("fanouts");
  }
  if (config.fanouts.empty() || std::ranges::min(config.fanouts) < 1) {
    throw reader.error("fanouts", "expected one or more numbers of at least 1, such as [10, 5]");
  }
  config.store = graph_option_among(reader, "store", {"replicated", "partitioned"}, config.store);
  config.host_cache_share = graph_cache_share(reader, "host_cache_share", config.host_cache_share);
  config.cache_share = graph_cache_share(reader, "cache_share", config.cache_share);
  config.cache_policy =
      graph_option_among(reader, "cache_policy", {"fifo", "degree", "none"}, config.cache_policy);
  config.ordering =
      graph_option_among(reader, "ordering", {"proximity", "random"}, config.ordering);
  config.partitioner =
      graph_option_among(reader, "partitioner", {"bgl", "random", "metis"}, config.partitioner);
  const int64_t threads = reader.integer("loader_threads", config.loader_threads);
  if (threads != 0 && (threads < 3 || threads > 256)) {  // the loader has three stages
    throw reader.error("loader_threads",
                       fmt::format("expected 3 to 256, or 0 for the default, found {}", threads));
  }
  config.loader_threads = static_cast<int>(threads);
}

}  // namespace

GraphPlan GraphConfig::plan_for(GraphMethod method) const {
  GraphPlan plan{.method = method};
  if (method == GraphMethod::kPipeGcn) {
    plan.smoothing = smoothing;
    plan.gamma = gamma;
  } else if (method == GraphMethod::kGnnPipe) {
    plan.shuffle_chunks = shuffle_chunks;
  }
  return plan;
}

GraphConfig graph_config_from(Reader reader, GraphMethod method) {
  reject_keys_of_other_methods(reader, method);
  GraphPlan options;
  read_graph_options(reader, options);
  GraphConfig config{.smoothing = options.smoothing,
                     .gamma = options.gamma,
                     .shuffle_chunks = options.shuffle_chunks};
  read_sampling_options(reader, config);
  reader.finish();
  return config;
}

Value to_value(const GraphConfig& config, GraphMethod method) {
  Value table = Value::map();
  if (method == GraphMethod::kPipeGcn) {
    table.set("smoothing", Value::of(to_string(config.smoothing)));
    table.set("gamma", Value::of(config.gamma));
  } else if (method == GraphMethod::kGnnPipe) {
    table.set("shuffle_chunks", Value::of(config.shuffle_chunks));
  } else if (method == GraphMethod::kBgl) {
    table.set("fanouts", value_list(config.fanouts));
    table.set("cache_share", Value::of(config.cache_share));
    table.set("cache_policy", Value::of(config.cache_policy));
    table.set("ordering", Value::of(config.ordering));
    table.set("partitioner", Value::of(config.partitioner));
    table.set("loader_threads", Value::of(config.loader_threads));
    table.set("store", Value::of(config.store));
    table.set("host_cache_share", Value::of(config.host_cache_share));
  }
  return table;
}

GraphMethod graph_method_of(const ParallelConfig& parallel) {
  const Value* name = parallel.method_options.find("graph");
  return name == nullptr ? GraphMethod::kNoGraph : find_graph_method(name->string).value();
}

void set_graph_method(ParallelConfig& parallel, GraphMethod method) {
  parallel.method_options.erase("graph");
  if (method != GraphMethod::kNoGraph) {
    parallel.method_options.set("graph", Value::of(to_string(method)));
  }
}

bool trains_full_graph(const ParallelConfig& parallel) {
  return GraphPlan{.method = graph_method_of(parallel)}.is_full_graph();
}

GraphConfig graph_options_of(const RunConfig& config) {
  const Value* table = config.method_options.find("graph");
  if (table == nullptr) {
    return {};
  }
  const Document document{"graph", *table};
  return graph_config_from(Reader(document), graph_method_of(config.parallel));
}

void set_graph_options(RunConfig& config, const GraphConfig& options) {
  config.method_options.erase("graph");
  if (Value table = to_value(options, graph_method_of(config.parallel)); !table.object.empty()) {
    config.method_options.set("graph", std::move(table));
  }
}

}  // namespace millrace
