#include "millrace/methods/accelerator/pe_placement.h"

#include <algorithm>
#include <numeric>
#include <span>
#include <utility>

namespace millrace::accelerator {
namespace {

void sort_pes(std::span<int> pes, int columns, bool by_column) {
  std::ranges::sort(pes, {}, [=](int pe) { return std::pair(by_column ? pe % columns : 0, pe); });
}

// Halves the layers and the PEs, which are cut by row or by column. With `alternate` the direction
// changes at every level. A block's shares run along its last cut, so traffic goes straight across.
void place_blocks(std::span<const int> counts, std::span<int> pes, int columns, bool by_column,
                  bool alternate, PePlacement& placement) {
  if (counts.size() == 1) {
    sort_pes(pes, columns, by_column || !alternate);
    placement.emplace_back(pes.begin(), pes.end());
    return;
  }
  sort_pes(pes, columns, by_column);
  const std::span<const int> first = counts.first(counts.size() / 2);
  const auto cut = static_cast<std::size_t>(std::accumulate(first.begin(), first.end(), 0));
  const bool next = alternate && !by_column;
  place_blocks(first, pes.first(cut), columns, next, alternate, placement);
  place_blocks(counts.subspan(first.size()), pes.subspan(cut), columns, next, alternate, placement);
}

// All PEs along bands of `height` rows, column by column, turning at the end of each band.
std::vector<int> serpentine_pes(const PeArray& array, int height) {
  std::vector<int> pes;
  for (int top = 0; top < array.rows; top += height) {
    for (int step = 0; step < array.columns; ++step) {
      const int column = top / height % 2 == 0 ? step : array.columns - 1 - step;
      for (int row = top; row < std::min(top + height, array.rows); ++row) {
        pes.push_back(row * array.columns + column);
      }
    }
  }
  return pes;
}

// Spreads every layer evenly over `pes`, so that equal shares of all layers are neighbours.
PePlacement interleave_layers(const std::vector<int>& counts, const std::vector<int>& pes) {
  std::vector<std::pair<double, std::size_t>> shares;
  for (std::size_t l = 0; l < counts.size(); ++l) {
    for (int i = 0; i < counts[l]; ++i) {
      shares.emplace_back((i + 0.5) / counts[l], l);
    }
  }
  std::ranges::sort(shares);
  PePlacement placement(counts.size());
  for (std::size_t i = 0; i < pes.size(); ++i) {
    placement[shares[i].second].push_back(pes[i]);
  }
  return placement;
}

}  // namespace

const char* to_string(SpatialOrganization organization) {
  constexpr const char* kNames[] = {"blocked-1d", "blocked-2d", "striped", "checkerboard"};
  return kNames[static_cast<int>(organization)];
}

std::vector<int> divide_pes(const std::vector<double>& work, int pes) {
  const double total = std::accumulate(work.begin(), work.end(), 0.0);
  const int spare = pes - static_cast<int>(work.size());
  std::vector<int> counts;
  for (const double layer : work) {
    counts.push_back(std::max(1, static_cast<int>(layer / total * spare)));
  }
  for (int left = pes - std::accumulate(counts.begin(), counts.end(), 0); left > 0; --left) {
    std::size_t slowest = 0;
    for (std::size_t l = 1; l < work.size(); ++l) {
      slowest = work[l] / counts[l] > work[slowest] / counts[slowest] ? l : slowest;
    }
    ++counts[slowest];
  }
  return counts;
}

PePlacement place_layers(const std::vector<int>& counts, SpatialOrganization organization,
                         const PeArray& array) {
  if (organization == SpatialOrganization::kStriped) {
    return interleave_layers(counts, serpentine_pes(array, static_cast<int>(counts.size())));
  }
  std::vector<int> pes = serpentine_pes(array, 1);
  if (organization == SpatialOrganization::kCheckerboard) {
    return interleave_layers(counts, pes);
  }
  PePlacement placement;
  place_blocks(counts, pes, array.columns, false, organization == SpatialOrganization::kBlocked2d,
               placement);
  return placement;
}

}  // namespace millrace::accelerator
