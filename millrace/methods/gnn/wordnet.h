// WordNet (Miller, CACM 1995) as a graph. A node is a synset, an edge is a pointer of any kind, and
// the label is the synset's lexicographer file, such as noun.animal. The features are the hashed
// words of its gloss, scaled to unit length.
#pragma once

#include <cstdint>
#include <string>

#include "millrace/methods/gnn/loaded_graph.h"

namespace millrace::gnn {

struct WordNetOptions {
  std::string folder = "/usr/share/wordnet";  // with data.noun, data.verb, data.adj and data.adv
  bool nouns_only = false;
  int64_t features = 256;  // 1 to kMaxFeatures
  RandomSplit split = {};
};

// Throws Error(kBadFile) with file and line.
LoadedGraph read_wordnet(const WordNetOptions& options);

}  // namespace millrace::gnn
