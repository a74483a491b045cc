#include "millrace/runtime/train/state/state_parts.h"

#include <c10/util/accumulate.h>

#include <algorithm>
#include <map>
#include <string>
#include <utility>

#include "millrace/runtime/checkpoint/slice_tables.h"

namespace millrace {

std::vector<StatePiece> share_of_pieces(std::vector<StatePiece> pieces, int holder,
                                        int num_holders) {
  int64_t total = 0;
  for (const StatePiece& piece : pieces) {
    total += piece_elements(piece);
  }
  ShardRange window = shard_range(holder, num_holders, total);  // relative to the next piece
  std::vector<StatePiece> share;
  for (StatePiece& piece : pieces) {
    const int64_t elements = piece_elements(piece);
    const ShardRange own = intersection(window, {0, elements});
    window = {window.begin - elements, window.end - elements};
    if (elements == 0 ? holder != 0 : own.size() == 0) {
      continue;
    }
    if (own.size() < elements) {
      piece.ranges = select_elements(piece_ranges(piece), own);
      piece.values = [all = piece.values, own] { return all().narrow(0, own.begin, own.size()); };
    }
    share.push_back(std::move(piece));
  }
  return share;
}

std::vector<RangeSlice> stored_slices(const StatePiece& piece, int process) {
  std::vector<RangeSlice> slices = slices_of_ranges(piece.whole.shape, piece.ranges);
  for (RangeSlice& each : slices) {
    name_slice(each.slice, piece.whole, process);
  }
  return slices;
}

std::vector<TensorEntry> sliced_entries(const std::vector<std::vector<StatePiece>>& by_process) {
  std::vector<std::pair<const StatePiece*, int>> all;  // with its process
  for (std::size_t process = 0; process < by_process.size(); ++process) {
    for (const StatePiece& piece : by_process[process]) {
      all.emplace_back(&piece, static_cast<int>(process));
    }
  }
  std::ranges::stable_sort(all, {}, [](const auto& each) { return each.first->order; });
  std::vector<TensorEntry> entries;
  std::map<std::string, std::size_t> places;
  for (const auto& [piece, process] : all) {
    const auto [place, is_new] = places.try_emplace(piece->whole.name, entries.size());
    if (is_new) {
      entries.push_back(piece->whole);
    }
    for (RangeSlice& each : stored_slices(*piece, process)) {
      entries[place->second].slices.push_back(std::move(each.slice));
    }
  }
  for (const TensorEntry& entry : entries) {
    int64_t missing = c10::multiply_integers(entry.shape);
    for (const TensorSlice& slice : entry.slices) {
      missing -= c10::multiply_integers(slice.shape);
    }
    MILLRACE_CHECK(missing == 0, "the slices of " + entry.name + " do not add up");
  }
  return entries;
}

int64_t most_tensor_slices(const std::vector<StatePiece>& pieces) {
  std::map<std::string, int64_t> counts;
  int64_t most = 0;
  for (const StatePiece& piece : pieces) {
    int64_t& count = counts[piece.whole.name];
    count += std::ssize(slices_of_ranges(piece.whole.shape, piece.ranges));
    most = std::max(most, count);
  }
  return most;
}

}  // namespace millrace
