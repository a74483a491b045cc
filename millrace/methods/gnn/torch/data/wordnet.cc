// WordNet's synsets as a graph for node classification; see methods/gnn/wordnet.h.
#include "millrace/methods/gnn/wordnet.h"

#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/methods/gnn/torch/data/random_split.h"
#include "millrace/tools/readers/internal/data_path.h"

namespace millrace {

DataSplits wordnet(Reader& options, uint64_t seed) {
  gnn::WordNetOptions chosen;
  chosen.folder = internal::absolute_data_path(options.text("path", chosen.folder));
  chosen.nouns_only = options.boolean("nouns_only", chosen.nouns_only);
  chosen.features = options.count("features", 1, chosen.features);
  chosen.split = internal::read_random_split(options, seed);
  return graph_splits(gnn::read_wordnet(chosen));
}

}  // namespace millrace
