#include "millrace/model/unwritten_sums.h"

#include <cstdint>
#include <utility>

namespace millrace {
namespace {

thread_local UnwrittenSums* current_unwritten_sums = nullptr;

}  // namespace

UnwrittenSums::UnwrittenSums() : outer_(std::exchange(current_unwritten_sums, this)) {}

UnwrittenSums::~UnwrittenSums() { current_unwritten_sums = outer_; }

at::Tensor UnwrittenSums::new_sum(const at::Tensor& like, at::ScalarType dtype) {
  constexpr int64_t kLeastElements = 1 << 14;
  if (!like.is_cpu() || like.numel() < kLeastElements) {
    return like.new_zeros(like.sizes(), dtype);
  }
  at::Tensor sum = like.new_empty(like.sizes(), dtype);
  sums_.emplace(sum.storage().unsafeGetStorageImpl(), sum);
  return sum;
}

void UnwrittenSums::write_zeros(const at::Tensor& sum) {
  if (take(sum)) {
    sum.zero_();
  }
}

bool UnwrittenSums::take(const at::Tensor& sum) {
  if (current_unwritten_sums == nullptr || !sum.has_storage()) {
    return false;
  }
  const auto entry = current_unwritten_sums->sums_.extract(sum.storage().unsafeGetStorageImpl());
  if (entry.empty()) {
    return false;
  }
  const bool is_whole = sum.numel() == entry.mapped().numel() && sum.is_non_overlapping_and_dense();
  if (!is_whole) {
    entry.mapped().zero_();
  }
  return is_whole;
}

}  // namespace millrace
