// What the operators on rows leave out, and what they put in its place.
#pragma once

#include <cstdint>

namespace millrace {

// While one lives with `is_on`, millrace::unpack_rows fills nothing in this thread. A codec that
// keeps the largest values would spend its budget on the copies.
class ZerosInDeadRows {
 public:
  explicit ZerosInDeadRows(bool is_on);
  ~ZerosInDeadRows();
  ZerosInDeadRows(const ZerosInDeadRows&) = delete;
  ZerosInDeadRows& operator=(const ZerosInDeadRows&) = delete;

 private:
  const bool was_on_;
};

namespace internal {

// Whether computing only `kept` of `total` rows saves more than packing them costs.
constexpr bool packing_pays(int64_t kept, int64_t total) {
  constexpr int64_t kRowsPerSkippedRow = 16;
  return (total - kept) * kRowsPerSkippedRow >= total;
}

}  // namespace internal
}  // namespace millrace
