// Reads the keys of graph networks in run.toml: parallel.graph and [graph].
#include <fmt/format.h>

#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/graph_run.h"
#include "millrace/planning/config/hooks.h"
#include "millrace/planning/config/internal/choice.h"

namespace millrace {
namespace {

void read_graph_method(Reader& reader, ParallelConfig& config) {
  if (reader.raw("graph") == nullptr) {
    return;
  }
  std::vector<std::string> names = graph_method_names();
  names.emplace_back("auto");
  const std::string name = internal::choice(reader, "graph", names, "");
  set_graph_method(config, find_graph_method(name).value_or(GraphMethod::kPartition));
  if (name == "auto") {
    if (reader.has("plan") && config.plan != "auto") {
      throw reader.error("plan", "graph = \"auto\" chooses the plan; remove this key");
    }
    config.plan = "auto";
  }
}

// Empty if there is none; the parser reports that later. Copying `root` leaves [model] unread.
std::string stated_model_name(Reader root) {
  const Value* model = root.raw("model");
  const Value* name = model == nullptr ? nullptr : model->find("name");
  return name == nullptr ? "" : name->string;
}

// The method, its options, and the defaults that it implies.
void read_graph_run(Reader& reader, RunConfig& config) {
  const std::string model = stated_model_name(reader);
  ParallelConfig& parallel = config.parallel;
  if (graph_method_of(parallel) == GraphMethod::kGnnPipe &&
      !reader.object("parallel").has("microbatches")) {
    parallel.microbatches = default_graph_chunks(parallel);
  }
  set_graph_method(parallel, graph_method_of(parallel, model));
  try {
    settle_graph_keys(parallel);
  } catch (const Error& error) {  // no default is rejected, so the table is there
    throw reader.object("parallel")
        .error(split(error.key().value_or("parallel"), '.').back(), error.message());
  }
  set_graph_options(config,
                    reader.raw("graph") == nullptr
                        ? GraphConfig()
                        : graph_config_from(reader.object("graph"), graph_method_of(parallel)));
  if (graph_method_of(parallel) == GraphMethod::kNoGraph) {
    return;
  }
  const Value none = Value::map();
  const Value* train = reader.raw("train");
  set_graph_train_defaults(model, graph_method_of(parallel), train == nullptr ? none : *train,
                           config.train);
  if (trains_full_graph(parallel) && train != nullptr && train->find("batch") != nullptr) {
    throw reader.object("train").error(
        "batch", fmt::format("graph = \"{}\" trains on the whole graph in every step; remove this "
                             "key, or set [parallel] graph = \"bgl\"",
                             to_string(graph_method_of(parallel))));
  }
}

bool is_full_graph_run(const RunConfig& config) {
  return GraphPlan{.method = graph_method_of(config.parallel, config.model.name)}.is_full_graph();
}

void copy_open_graph_settings(const ParallelConfig& config, ParallelConfig& open) {
  if (graph_method_of(config) == GraphMethod::kPartition) {
    set_graph_method(open, GraphMethod::kPartition);
    open.plan = config.plan == "auto" ? config.plan : open.plan;  // from graph = "auto"
    open.schedule = config.schedule == kGraphSchedule ? config.schedule : open.schedule;
  }
}

}  // namespace

extern const ConfigHooks gnn_config_hooks = {
    .read_parallel = read_graph_method,
    .before_train = read_graph_run,
    .is_full_batch = is_full_graph_run,
    .copy_open_settings = copy_open_graph_settings,
    .open_settings_text = "graph = \"partition\" or \"auto\""};

}  // namespace millrace
