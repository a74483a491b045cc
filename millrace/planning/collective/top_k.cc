#include "millrace/planning/collective/top_k.h"

#include <algorithm>
#include <functional>
#include <limits>
#include <vector>

#include "millrace/planning/collective/internal/codecs.h"

namespace millrace {
namespace {

// `Interface` is Codec or Sparsifier.
template <typename Interface>
class TopKCodec : public Interface {
 public:
  explicit TopKCodec(int64_t ratio) : values_per_entry_(2 * ratio) {
    MILLRACE_CHECK(ratio >= kMinTopKRatio && ratio <= kMaxTopKRatio, "the ratio of top-k");
  }

  int64_t wire_bytes(int64_t n) const override {
    return (n + values_per_entry_ - 1) / values_per_entry_ * static_cast<int64_t>(sizeof(Entry));
  }
  CodecBound bound() const override { return {.relative = 1}; }

  void encode(std::span<const float> values, std::span<std::byte> bytes) const override {
    internal::check_sizes(*this, values.size(), bytes.size());
    if (values.size() > std::numeric_limits<uint32_t>::max()) {
      throw Error(ErrorCode::kUnsupported,
                  "top-k needs boundary tensors of fewer than 2^32 values; use more microbatches");
    }
    if (values.empty()) {
      return;
    }
    auto [threshold, ties] = find_threshold(values, std::ssize(bytes) / kEntryBytes);
    std::byte* next = bytes.data();
    for (std::size_t i = 0; i < values.size(); ++i) {
      const uint32_t magnitude = magnitude_of(values[i]);
      if (magnitude > threshold || (magnitude == threshold && ties > 0)) {
        ties -= magnitude == threshold ? 1 : 0;
        const Entry entry{static_cast<uint32_t>(i), values[i]};
        std::memcpy(next, &entry, sizeof(Entry));
        next += sizeof(Entry);
      }
    }
  }

  void decode(std::span<const std::byte> bytes, std::span<float> values) const override {
    internal::check_sizes(*this, values.size(), bytes.size());
    std::fill(values.begin(), values.end(), 0.0F);
    for (std::size_t offset = 0; offset < bytes.size(); offset += sizeof(Entry)) {
      const Entry entry = read_entry(bytes.data() + offset, values.size());
      values[entry.index] = entry.value;
    }
  }

 protected:
  struct Entry {
    uint32_t index;
    float value;
  };
  static constexpr int64_t kEntryBytes = sizeof(Entry);

  struct Threshold {
    uint32_t magnitude;  // the k-th largest
    int64_t ties;        // how many values of exactly that magnitude are kept
  };

  static Entry read_entry(const std::byte* bytes, std::size_t num_values) {
    Entry entry{};
    std::memcpy(&entry, bytes, sizeof(Entry));
    MILLRACE_CHECK(entry.index < num_values, "a top-k index lies outside its block");
    return entry;
  }

  // As bits, which have the order of magnitudes and give NaN a place in it.
  static uint32_t magnitude_of(float value) {
    return std::bit_cast<uint32_t>(value) & ~internal::kSignBit;
  }

  static Threshold find_threshold(std::span<const float> values, int64_t k) {
    std::vector<uint32_t> magnitudes(values.size());
    std::transform(values.begin(), values.end(), magnitudes.begin(), magnitude_of);
    const auto kth = magnitudes.begin() + (k - 1);
    std::nth_element(magnitudes.begin(), kth, magnitudes.end(), std::greater<>());
    return {*kth, 1 + std::count(magnitudes.begin(), kth, *kth)};
  }

 private:
  int64_t values_per_entry_;
};

class TopKSparsifier final : public TopKCodec<Sparsifier> {
 public:
  using TopKCodec::TopKCodec;

  void replace_values(std::span<const float> values, std::span<std::byte> bytes) const override {
    internal::check_sizes(*this, values.size(), bytes.size());
    for (std::size_t offset = 0; offset < bytes.size(); offset += sizeof(Entry)) {
      Entry entry = read_entry(bytes.data() + offset, values.size());
      entry.value = values[entry.index];
      std::memcpy(bytes.data() + offset, &entry, sizeof(Entry));
    }
  }
};

}  // namespace

std::unique_ptr<Sparsifier> make_top_k(int64_t ratio) {
  return std::make_unique<TopKSparsifier>(ratio);
}

std::unique_ptr<Codec> make_independent_top_k(int64_t ratio) {
  return std::make_unique<TopKCodec<Codec>>(ratio);
}

}  // namespace millrace
