#include "millrace/core/assignment.h"

#include <algorithm>
#include <functional>
#include <numeric>

#include "millrace/base/error.h"

namespace millrace {
namespace {

// Cuts `descending` into microbatches of at most `limit` padded positions, and returns their ends.
// Each takes what fits, but leaves a sample for every later one. If the limit is too low, samples
// are left over.
std::vector<int64_t> padded_ends(const std::vector<int64_t>& descending, int64_t microbatches,
                                 int64_t limit) {
  const int64_t samples = std::ssize(descending);
  std::vector<int64_t> ends;
  int64_t end = 0;
  for (int64_t later = microbatches - 1; later >= 0; --later) {
    if (end < samples) {
      const int64_t fitting = limit / descending[static_cast<std::size_t>(end)];
      end = std::max(end + 1, std::min(end + fitting, samples - later));
    }
    ends.push_back(end);
  }
  return ends;
}

// The ends for the least limit that leaves no sample over, found by bisection.
std::vector<int64_t> best_padded_ends(const std::vector<int64_t>& descending,
                                      int64_t microbatches) {
  int64_t low = descending.empty() ? 0 : descending.front();
  int64_t high = low * std::ssize(descending);
  while (low < high) {
    const int64_t limit = std::midpoint(low, high);
    if (padded_ends(descending, microbatches, limit).back() == std::ssize(descending)) {
      high = limit;
    } else {
      low = limit + 1;
    }
  }
  return padded_ends(descending, microbatches, low);
}

}  // namespace

Assignment assign_padded(std::span<const int64_t> lengths, int64_t microbatches) {
  std::vector<int64_t> descending(lengths.begin(), lengths.end());
  std::ranges::sort(descending, std::greater<>());
  MILLRACE_CHECK(microbatches >= 1 && (descending.empty() || descending.back() >= 1));
  std::vector<std::size_t> order(lengths.size());
  std::iota(order.begin(), order.end(), std::size_t{0});
  std::ranges::stable_sort(order,
                           [&](std::size_t a, std::size_t b) { return lengths[a] > lengths[b]; });
  Assignment assignment;
  int64_t begin = 0;
  for (const int64_t end : best_padded_ends(descending, microbatches)) {
    std::ranges::sort(assignment.emplace_back(order.begin() + begin, order.begin() + end));
    begin = end;
  }
  return assignment;
}

}  // namespace millrace
