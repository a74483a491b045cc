// A random graph with planted communities; see methods/gnn/communities.h. It is not real data.
#include "millrace/methods/gnn/communities.h"

#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/methods/gnn/torch/data/random_split.h"

namespace millrace {

DataSplits communities(Reader& options, uint64_t seed) {
  gnn::CommunityOptions chosen;
  chosen.nodes = options.count("nodes", 1, chosen.nodes);
  chosen.classes = options.count("classes", 1, chosen.classes);
  chosen.community_size = options.count("community_size", 1, chosen.community_size);
  chosen.degree = options.count("degree", 0, chosen.degree);
  chosen.mixing = options.quantity("mixing", chosen.mixing);
  chosen.features = options.count("features", 1, chosen.features);
  chosen.noise = options.quantity("noise", chosen.noise);
  chosen.seed = seed;
  chosen.split = internal::read_random_split(options, seed);
  return graph_splits(gnn::generate_communities(chosen));
}

}  // namespace millrace
