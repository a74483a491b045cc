#include "millrace/methods/gnn/graph_plan.h"

#include <fmt/format.h>

#include <array>

#include "millrace/base/text.h"

namespace millrace {
namespace {

constexpr std::array kGraphMethodNames = {"none", "partition", "pipegcn", "gnnpipe", "bgl"};
constexpr std::array kSmoothingNames = {"none", "features", "gradients", "both"};

HaloSmoothing halo_smoothing_from(Reader& reader, HaloSmoothing fallback) {
  const std::string name = reader.text("smoothing", to_string(fallback));
  for (std::size_t i = 0; i < kSmoothingNames.size(); ++i) {
    if (name == kSmoothingNames.at(i)) {
      return static_cast<HaloSmoothing>(i);
    }
  }
  throw reader.error("smoothing",
                     "expected none, features, gradients or both, found " + in_quotes(name));
}

GraphPlan graph_plan_from(Reader reader) {
  const std::string name = reader.text("method");
  const std::optional<GraphMethod> method = find_graph_method(name);
  if (!method) {
    throw reader.error("method", fmt::format("expected one of {}, found {}",
                                             join(graph_method_names(), ", "), in_quotes(name)));
  }
  GraphPlan plan{.method = *method};
  read_graph_options(reader, plan);
  reader.finish();
  return plan;
}

}  // namespace

const char* to_string(GraphMethod method) {
  return kGraphMethodNames.at(static_cast<std::size_t>(method));
}

std::vector<std::string> graph_method_names() {
  return {kGraphMethodNames.begin() + 1, kGraphMethodNames.end()};
}

std::optional<GraphMethod> find_graph_method(const std::string& name) {
  for (std::size_t i = 1; i < kGraphMethodNames.size(); ++i) {
    if (name == kGraphMethodNames.at(i)) {
      return static_cast<GraphMethod>(i);
    }
  }
  return std::nullopt;
}

const char* to_string(HaloSmoothing smoothing) {
  return kSmoothingNames.at(static_cast<std::size_t>(smoothing));
}

void read_graph_options(Reader& reader, GraphPlan& plan) {
  plan.smoothing = halo_smoothing_from(reader, plan.smoothing);
  plan.gamma = reader.number("gamma", plan.gamma);
  if (plan.gamma < 0 || plan.gamma >= 1) {
    throw reader.error("gamma",
                       fmt::format("expected at least 0 and less than 1, found {}", plan.gamma));
  }
  plan.shuffle_chunks = reader.boolean("shuffle_chunks", plan.shuffle_chunks);
}

GraphPlan graph_plan_of(const Plan& plan) {
  const Value* table = plan.method_options.find("graph");
  if (table == nullptr) {
    return {};
  }
  const Document document{"the plan", *table};
  return graph_plan_from(Reader(document));
}

void set_graph_plan(Plan& plan, const GraphPlan& graph) {
  const HaloMode halo = graph.delays_halo() ? HaloMode::kDelayed : HaloMode::kBlocking;
  plan.halo = graph.is_full_graph() ? halo : HaloMode::kNothing;
  if (graph.method == GraphMethod::kNoGraph) {
    plan.method_options.erase("graph");
    return;
  }
  Value& table = plan.method_options.set("graph", Value::map());
  table.set("method", Value::of(to_string(graph.method)));
  table.set("smoothing", Value::of(to_string(graph.smoothing)));
  table.set("gamma", Value::of(graph.gamma));
  table.set("shuffle_chunks", Value::of(graph.shuffle_chunks));
}

void read_graph_plan(Reader& root, Plan& plan) {
  if (root.has("graph")) {
    set_graph_plan(plan, graph_plan_from(root.object("graph")));
  }
}

}  // namespace millrace
