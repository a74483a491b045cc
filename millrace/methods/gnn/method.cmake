find_path(METIS_INCLUDE_DIR metis.h REQUIRED)
find_library(METIS_LIBRARY metis REQUIRED)
mark_as_advanced(METIS_INCLUDE_DIR METIS_LIBRARY)
set(INCLUDES "${METIS_INCLUDE_DIR}")
set(LIBRARIES "${METIS_LIBRARY}")

set(VECTORIZE torch/model/*.cc torch/data/*.cc
    torch/runtime/*_feed.cc torch/runtime/embedding_store.cc torch/runtime/halo_exchange.cc)
set(SETUP graph_commands.cc graph_constraints.cc graph_keys.cc graph_options.cc graph_plan.cc graph_run.cc)
set(FUZZED arrays.cc files.cc wordnet.cc node_ids.cc internal/*table*.cc internal/*column*.cc)
