// The [data] keys that all graph datasets have.
#pragma once

#include <cstdint>

#include "millrace/base/document.h"
#include "millrace/methods/gnn/loaded_graph.h"

namespace millrace::internal {

inline gnn::RandomSplit read_random_split(Reader& options, uint64_t seed) {
  gnn::RandomSplit shares;
  shares.train_share = options.quantity("train_share", shares.train_share);
  shares.test_share = options.quantity("test_share", shares.test_share);
  shares.seed = seed;
  return shares;
}

}  // namespace millrace::internal
