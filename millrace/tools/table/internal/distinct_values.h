// Counts the different values of a column in constant memory, with a result that does not depend
// on their order. It keeps the smallest hashes (Bar-Yossef et al., "Counting Distinct Elements in a
// Data Stream", RANDOM 2002).
#pragma once

#include <cstddef>
#include <cstdint>
#include <string_view>
#include <vector>

namespace millrace::table::internal {

class DistinctValues {
 public:
  // Counts up to this are exact. Larger ones have a standard error of 3%.
  static constexpr std::size_t kExact = 1024;

  void add(std::string_view value);

  int64_t count() const;
  // Beyond kExact values, whether one of a sample of that size repeats.
  bool has_repeats() const;

 private:
  std::vector<uint64_t> hashes_;  // ascending; the lowest bit says that the value came again
  int64_t num_added_ = 0;
  bool is_exact_ = true;
};

}  // namespace millrace::table::internal
