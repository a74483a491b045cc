#include "millrace/tools/table/internal/distinct_values.h"

#include <algorithm>
#include <functional>

namespace millrace::table::internal {

void DistinctValues::add(std::string_view value) {
  ++num_added_;
  const uint64_t hash = std::hash<std::string_view>()(value) & ~uint64_t{1};
  if (!is_exact_ && hash > hashes_.back()) {
    return;
  }
  const auto place = std::ranges::lower_bound(hashes_, hash);
  if (place != hashes_.end() && *place <= hash + 1) {
    *place |= 1U;
    return;
  }
  hashes_.insert(place, hash);
  if (hashes_.size() > kExact) {
    hashes_.pop_back();
    is_exact_ = false;
  }
}

int64_t DistinctValues::count() const {
  if (is_exact_) {
    return std::ssize(hashes_);
  }
  const double estimate = (kExact - 1) * 0x1p64 / static_cast<double>(hashes_.back());
  return static_cast<int64_t>(std::clamp(estimate, kExact + 1.0, static_cast<double>(num_added_)));
}

bool DistinctValues::has_repeats() const {
  return std::ranges::any_of(hashes_, [](uint64_t hash) { return hash % 2 == 1; });
}

}  // namespace millrace::table::internal
