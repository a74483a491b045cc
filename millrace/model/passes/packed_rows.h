// The two forms of a converted layer that packs its live rows (docs/dead-rows.md). Private to
// `model`.
#pragma once

#include <optional>
#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// The same layer on all rows, without the operators that find and pack them.
LayerGraphs on_all_rows(LayerGraphs layer);

struct PackedRows {
  Graph finder;        // returns both results of each millrace::live_rows
  LayerGraphs graphs;  // takes them after the layer's inputs
};

// Nothing if the layer packs no rows.
std::optional<PackedRows> with_packed_rows(const LayerGraphs& layer);

// Of the finder's outputs.
bool has_dead_rows(const std::vector<at::Tensor>& found);

}  // namespace millrace::internal
