#include "millrace/methods/gnn/internal/stored_encoding.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <set>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/tools/table/messages.h"

namespace millrace::gnn::internal {
namespace {

Error changed_graph(const std::string& cause) {
  return Error(ErrorCode::kBadFile, cause + "; restore the data, or train again")
      .at_key("data.path");
}

void renumber_classes(const std::vector<std::string>& classes, GraphParts& parts) {
  std::map<std::string, int32_t> numbers;
  for (int32_t number = 0; number < std::ssize(classes); ++number) {
    numbers.emplace(classes[number], number);
  }
  std::set<std::string> unknown;
  for (int32_t& label : parts.labels) {
    if (label == kUnlabelled) {
      continue;
    }
    const std::string& name = parts.encoding.classes[label];
    const auto found = numbers.find(name);
    label = found != numbers.end() ? found->second : kUnlabelled;
    if (label == kUnlabelled) {
      unknown.insert(in_quotes(name));
    }
  }
  parts.class_names = classes;
  if (unknown.empty()) {
    return;
  }
  const std::string cause = "the model was not trained on these classes: " +
                            table::short_list({unknown.begin(), unknown.end()});
  if (std::ranges::max(parts.labels) == kUnlabelled) {
    throw changed_graph(cause);
  }
  parts.notes.push_back(fmt::format("warning: {}; their nodes count as unlabelled", cause));
}

}  // namespace

void complete_encoding(GraphParts& parts) {
  parts.encoding.num_features = parts.features->width();
  std::vector<std::string>& classes = parts.encoding.classes;
  classes = parts.class_names;
  for (const int32_t label : parts.labels) {
    while (std::ssize(classes) <= label) {
      classes.push_back(std::to_string(classes.size()));
    }
  }
}

void apply_stored_encoding(const GraphEncoding& stored, GraphParts& parts) {
  if (stored.node_digest != parts.encoding.node_digest) {
    throw changed_graph(stored.node_digest.empty()
                            ? "the model was trained on features, but their table is missing"
                            : "the model was trained without features, so it needs a graph of the "
                              "same nodes and no features");
  }
  if (stored.num_features != parts.encoding.num_features) {
    throw changed_graph(fmt::format("the model was trained on {}, but the graph has {}",
                                    counted(stored.num_features, "feature"),
                                    format_count(parts.encoding.num_features)));
  }
  renumber_classes(stored.classes, parts);
  parts.encoding = stored;
}

}  // namespace millrace::gnn::internal
