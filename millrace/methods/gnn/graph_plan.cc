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

Value to_value(const GraphPlan& plan) {
  Value table = Value::map();
  table.set("method", Value::of(to_string(plan.method)));
  table.set("smoothing", Value::of(to_string(plan.smoothing)));
  table.set("gamma", Value::of(plan.gamma));
  table.set("shuffle_chunks", Value::of(plan.shuffle_chunks));
  return table;
}

}  // namespace millrace
