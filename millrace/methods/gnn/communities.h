// A random graph with planted communities (a stochastic block model), for tests of scale.
//
// A node's label is its community's number modulo `classes`. Its features are that class's pattern,
// of about unit length, plus uniform noise, and are computed when they are read. Nodes are numbered
// at random, so their order says nothing about the communities.
#pragma once

#include <cstdint>

#include "millrace/methods/gnn/loaded_graph.h"

namespace millrace::gnn {

struct CommunityOptions {
  int64_t nodes = 10'000;
  int64_t classes = 8;
  int64_t community_size = 250;  // smaller if a class would otherwise have no community
  int64_t degree = 10;           // the mean, before duplicates and self-loops are dropped
  double mixing = 0.1;           // the share of edges that lead to any node of the graph
  int64_t features = 64;
  double noise = 1.0;  // standard deviation
  uint64_t seed = 0;
  RandomSplit split = {};
};

// Throws Error(kInvalidArgument) with the key of an option that is out of range.
LoadedGraph generate_communities(const CommunityOptions& options);

}  // namespace millrace::gnn
