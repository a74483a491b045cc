// The division of layout.h, by METIS (Karypis and Kumar, SIAM J. Sci. Comput. 1998).
#include <fmt/format.h>
#include <metis.h>

#include <algorithm>
#include <limits>
#include <new>
#include <numeric>
#include <optional>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/heap.h"
#include "millrace/base/random.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/forked_call.h"
#include "millrace/methods/gnn/layout.h"

namespace millrace::gnn {
namespace {

// With fewer, METIS leaves parts empty and prints complaints.
constexpr int64_t kLeastNodesPerPart = 16;

// The halos' size (communication volume) is what matters. Minimizing it takes several times longer
// than minimizing the cut edges, and more with hubs, so large graphs get the latter.
idx_t metis_objective(const Adjacency& neighbours) {
  constexpr int64_t kMaxTwoHopPaths = 10'000'000;
  int64_t paths = 0;
  for (Node node = 0; node < neighbours.num_rows(); ++node) {
    paths += neighbours.degree(node) * neighbours.degree(node);
  }
  return paths <= kMaxTwoHopPaths ? METIS_OBJTYPE_VOL : METIS_OBJTYPE_CUT;
}

// Returns METIS's status.
int call_metis(const Adjacency& neighbours, int count, const RandomKey& key, int32_t* result) {
  try {
    std::vector<idx_t> offsets(neighbours.offsets.begin(), neighbours.offsets.end());
    std::vector<idx_t> columns(neighbours.columns.begin(), neighbours.columns.end());
    std::vector<idx_t> parts(neighbours.num_rows());
    std::vector<idx_t> options(METIS_NOPTIONS);
    METIS_SetDefaultOptions(options.data());
    options[METIS_OPTION_SEED] = static_cast<idx_t>(key.below(0, 1U << 30));
    options[METIS_OPTION_OBJTYPE] = metis_objective(neighbours);
    auto num_nodes = static_cast<idx_t>(neighbours.num_rows());
    idx_t num_constraints = 1;
    idx_t num_parts = count;
    idx_t objective = 0;
    const int status = METIS_PartGraphKway(
        &num_nodes, &num_constraints, offsets.data(), columns.data(), nullptr, nullptr, nullptr,
        &num_parts, nullptr, nullptr, options.data(), &objective, parts.data());
    std::ranges::copy(parts, result);
    return status;
  } catch (const std::bad_alloc&) {
    return METIS_ERROR_MEMORY;
  }
}

// METIS replaces the handler of SIGTERM by a longjmp, which crashes in any other thread, so it gets
// a process of its own.
std::vector<int32_t> metis_parts(const Adjacency& neighbours, int count, const RandomKey& key) {
  if (std::ssize(neighbours.columns) > std::numeric_limits<idx_t>::max()) {
    throw Error(
        ErrorCode::kUnsupported,
        fmt::format("METIS can partition at most {} edges, and the graph has {}; use one worker",
                    format_count(std::numeric_limits<idx_t>::max() / 2),
                    format_count(std::ssize(neighbours.columns) / 2)));
  }
  const int64_t num_nodes = neighbours.num_rows();
  std::optional<std::vector<int32_t>> values = internal::forked_call(
      num_nodes + 1,
      [&](int32_t* out) { out[num_nodes] = call_metis(neighbours, count, key, out); });
  if (!values || values->back() == METIS_ERROR_MEMORY) {
    throw Error(ErrorCode::kOutOfMemory,
                "METIS ran out of memory or was killed while partitioning the graph; free memory, "
                "or use one worker");
  }
  MILLRACE_CHECK(values->back() == METIS_OK, fmt::format("METIS returned {}", values->back()));
  values->pop_back();
  return std::move(*values);
}

std::vector<std::vector<Node>> members_of(const std::vector<int32_t>& parts, int count) {
  std::vector<std::vector<Node>> members(count);
  for (Node node = 0; node < std::ssize(parts); ++node) {
    members[parts[node]].push_back(node);
  }
  return members;
}

// No part is empty, given `count` nodes or more.
std::vector<int32_t> balanced_parts(const Adjacency& neighbours, int count, const RandomKey& key) {
  const int64_t num_nodes = neighbours.num_rows();
  if (count > 1 && num_nodes >= count * kLeastNodesPerPart && !neighbours.columns.empty()) {
    std::vector<int32_t> parts = metis_parts(neighbours, count, key);
    if (std::ranges::none_of(members_of(parts, count), &std::vector<Node>::empty)) {
      return parts;
    }
  }
  std::vector<int32_t> parts(num_nodes);
  for (int64_t node = 0; node < num_nodes; ++node) {
    parts[node] = static_cast<int32_t>(node * count / num_nodes);
  }
  return parts;
}

// The edges within each partition, between the nodes' places in it.
std::vector<Adjacency> subgraphs_of(const Adjacency& neighbours,
                                    const std::vector<int32_t>& partitions, int count) {
  std::vector<Node> places(partitions.size());
  std::vector<Node> sizes(count, 0);
  for (std::size_t node = 0; node < places.size(); ++node) {
    places[node] = sizes[partitions[node]]++;
  }
  std::vector<Adjacency> subgraphs(count);
  for (Node node = 0; node < neighbours.num_rows(); ++node) {
    Adjacency& subgraph = subgraphs[partitions[node]];
    for (const Node other : neighbours.row(node)) {
      if (partitions[other] == partitions[node]) {
        subgraph.columns.push_back(places[other]);
      }
    }
    subgraph.offsets.push_back(std::ssize(subgraph.columns));
  }
  return subgraphs;
}

}  // namespace

Division divide(const Adjacency& neighbours, int num_partitions, int num_chunks, uint64_t seed) {
  MILLRACE_CHECK(num_partitions >= 1 && num_chunks >= 1);
  const auto too_few_nodes = [&] {
    return Error(
        ErrorCode::kInvalidArgument,
        fmt::format("a graph of {} nodes is too small for {} partitions of {} chunks each; "
                    "use fewer parallel.workers or parallel.microbatches",
                    format_count(neighbours.num_rows()), num_partitions, num_chunks));
  };
  if (neighbours.num_rows() < int64_t{num_partitions} * num_chunks) {
    throw too_few_nodes();
  }
  const TransientMemory transient;
  const RandomKey key = RandomKey(seed).with("division");
  Division division{num_partitions, num_chunks, balanced_parts(neighbours, num_partitions, key)};
  if (num_chunks == 1) {
    return division;
  }
  const std::vector<std::vector<Node>> members = members_of(division.part, num_partitions);
  const std::vector<Adjacency> subgraphs = subgraphs_of(neighbours, division.part, num_partitions);
  for (int partition = 0; partition < num_partitions; ++partition) {
    if (std::ssize(members[partition]) < num_chunks) {
      throw too_few_nodes();
    }
    const std::vector<int32_t> chunks =
        balanced_parts(subgraphs[partition], num_chunks, key.with(partition));
    for (std::size_t place = 0; place < chunks.size(); ++place) {
      division.part[members[partition][place]] = partition * num_chunks + chunks[place];
    }
  }
  return division;
}

}  // namespace millrace::gnn
