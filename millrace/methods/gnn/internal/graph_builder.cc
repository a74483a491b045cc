#include "millrace/methods/gnn/internal/graph_builder.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numeric>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/random.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/stored_encoding.h"

namespace millrace::gnn::internal {
namespace {

// Each edge in both of its rows, in the order given.
Adjacency unsorted_rows(const Edges& edges, int64_t num_nodes) {
  Adjacency rows;
  rows.offsets.assign(num_nodes + 1, 0);
  for (const auto& [a, b] : edges) {
    ++rows.offsets[a + 1];
    ++rows.offsets[b + 1];
  }
  std::partial_sum(rows.offsets.begin(), rows.offsets.end(), rows.offsets.begin());
  rows.columns.resize(rows.offsets.back());
  std::vector<int64_t> next = rows.offsets;
  for (const auto& [a, b] : edges) {
    rows.columns[next[a]++] = b;
    rows.columns[next[b]++] = a;
  }
  return rows;
}

Adjacency undirected(Edges edges, int64_t num_nodes) {
  Adjacency rows = unsorted_rows(edges, num_nodes);
  edges = Edges();
  std::vector<Node>& columns = rows.columns;
  int64_t kept = 0;
  for (Node node = 0; node < num_nodes; ++node) {
    const auto begin = columns.begin() + std::exchange(rows.offsets[node], kept);
    const auto end = columns.begin() + rows.offsets[node + 1];
    std::sort(begin, end);
    std::for_each(begin, std::unique(begin, end), [&](Node other) {
      if (other != node) {
        columns[kept++] = other;
      }
    });
  }
  rows.offsets.back() = kept;
  columns.resize(kept);
  columns.shrink_to_fit();
  return rows;
}

void check_shares(const RandomSplit& split) {
  constexpr double kRounding = 1e-9;
  if (!(split.train_share > 0 && split.test_share >= 0 &&
        split.train_share + split.test_share <= 1 + kRounding)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected train_share above 0, and train_share + test_share of at most "
                            "1, found {} and {}",
                            split.train_share, split.test_share))
        .at_key("data.train_share");
  }
}

std::vector<NodeSet> random_sets(const std::vector<int32_t>& labels, const RandomSplit& split) {
  std::vector<int64_t> order =
      permutation(RandomKey(split.seed).with("node split"), std::ssize(labels));
  std::erase_if(order, [&](int64_t node) { return labels[node] == kUnlabelled; });
  const int64_t labelled = std::ssize(order);
  const auto count_of = [&](double share) -> int64_t {
    return share > 0 ? std::max(std::llround(share * static_cast<double>(labelled)), 1LL) : 0;
  };
  const int64_t test = std::min(count_of(split.test_share), labelled - 1);
  const int64_t train = count_of(split.train_share);
  std::vector<NodeSet> sets(labels.size(), NodeSet::kNone);
  for (int64_t i = 0; i < labelled; ++i) {
    sets[order[i]] = i < test           ? NodeSet::kTest
                     : i < test + train ? NodeSet::kTrain
                                        : NodeSet::kValidation;
  }
  return sets;
}

std::vector<Node> labelled_nodes(const GraphParts& parts, NodeSet set,
                                 std::vector<std::string>& notes) {
  std::vector<Node> nodes;
  for (Node node = 0; node < std::ssize(parts.sets); ++node) {
    if (parts.sets[node] == set) {
      nodes.push_back(node);
    }
  }
  const auto unlabelled = static_cast<int64_t>(
      std::erase_if(nodes, [&](Node node) { return parts.labels[node] == kUnlabelled; }));
  if (unlabelled > 0) {
    notes.push_back(fmt::format("warning: nodes without a label are left out of the {} set: {}",
                                set_name(set), format_count(unlabelled)));
  }
  return nodes;
}

std::string fingerprint_of(const Graph& graph, const std::string& feature_digest) {
  RandomKey key = RandomKey(graph.num_classes).with(feature_digest);
  const auto add = [&](const auto& values) {
    key = key.with(values.size()).with(crc32_of(values.data(), values.size() * sizeof(values[0])));
  };
  add(graph.neighbours.offsets);
  for (const std::vector<int32_t>* values :
       {&graph.neighbours.columns, &graph.labels, &graph.train, &graph.validation, &graph.test}) {
    add(*values);
  }
  return fmt::format("{:016x}", key.value());
}

std::string summary_of(const Graph& graph) {
  int64_t isolated = 0;
  int64_t largest = 0;
  for (Node node = 0; node < graph.num_nodes(); ++node) {
    isolated += graph.neighbours.degree(node) == 0 ? 1 : 0;
    largest = std::max(largest, graph.neighbours.degree(node));
  }
  return fmt::format(
      "graph of {} ({} isolated, {} unlabelled) with {}, and {}; "
      "largest degree {}",
      counted(graph.num_nodes(), "node"), format_count(isolated),
      format_count(std::ranges::count(graph.labels, kUnlabelled)),
      counted(graph.features->width(), "feature"),
      counted(std::ssize(graph.neighbours.columns) / 2, "undirected edge"), format_count(largest));
}

}  // namespace

const char* set_name(NodeSet set) {
  return set == NodeSet::kTrain ? "training" : set == NodeSet::kTest ? "test" : "validation";
}

LoadedGraph build_graph(GraphParts parts, const RandomSplit& split, const GraphEncoding* stored) {
  check_shares(split);
  complete_encoding(parts);
  if (stored != nullptr) {
    apply_stored_encoding(*stored, parts);
  }
  std::vector<std::string> notes = std::move(parts.notes);
  const bool splits_at_random = parts.sets.empty();
  if (splits_at_random) {
    parts.sets = random_sets(parts.labels, split);
  }
  auto graph = std::make_shared<Graph>();
  graph->train = labelled_nodes(parts, NodeSet::kTrain, notes);
  graph->validation = labelled_nodes(parts, NodeSet::kValidation, notes);
  graph->test = labelled_nodes(parts, NodeSet::kTest, notes);
  if (graph->train.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                "the graph has no labelled training node; check its labels and its split")
        .at_key("data");
  }
  graph->neighbours = undirected(std::move(parts.edges), std::ssize(parts.labels));
  graph->features = std::move(parts.features);
  graph->num_classes = std::ssize(parts.encoding.classes);
  graph->labels = std::move(parts.labels);
  graph->class_names = std::move(parts.class_names);
  graph->fingerprint = fingerprint_of(*graph, parts.feature_digest);
  notes.insert(
      notes.begin(),
      {summary_of(*graph),
       fmt::format("{} split into {} training, {} validation and {} test nodes",
                   splits_at_random ? "random" : "given", format_count(std::ssize(graph->train)),
                   format_count(std::ssize(graph->validation)),
                   format_count(std::ssize(graph->test)))});
  return {std::move(graph), std::move(notes), std::move(parts.ids), std::move(parts.encoding)};
}

}  // namespace millrace::gnn::internal
