// Cuts a chain of layers into stages, so that the largest of their costs is least. Pure functions.
#pragma once

#include <functional>
#include <limits>
#include <optional>
#include <vector>

namespace millrace::internal {

// For each stage, the index after its last layer.
using StageEnds = std::vector<int>;

// The cost of a stage with the layers from `first` to before `end`, or kNoCut if it cannot have
// them.
using StageCost = std::function<double(int stage, int first, int end)>;
inline constexpr double kNoCut = std::numeric_limits<double>::infinity();

double largest_cost(const StageEnds& ends, const StageCost& cost);

// Bisects to a relative precision of 1e-6. Every stage gets a layer.
std::optional<StageEnds> minimax_cuts(int num_stages, int num_layers, const StageCost& cost);

}  // namespace millrace::internal
