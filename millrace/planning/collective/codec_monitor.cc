#include "millrace/planning/collective/codec_monitor.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <mutex>
#include <utility>
#include <vector>

#include "millrace/planning/collective/top_k.h"

namespace millrace {
namespace {

// Chooses the blocks to measure: numbers 1, 2, 4, 7, 11, 17 and so on. The gaps vary and then stay
// at a prime, so they do not keep hitting one direction of a link, or one bucket of a gradient.
class BlockSampler {
 public:
  bool is_due() {
    constexpr int64_t kLargestGap = 251;
    const std::lock_guard lock(mutex_);
    if (has_ended_ || ++count_ < next_) {
      return false;
    }
    next_ += std::min(next_ / 2 + 1, kLargestGap);
    return true;
  }

  // Returns true for the first caller.
  bool end() {
    const std::lock_guard lock(mutex_);
    return !std::exchange(has_ended_, true);
  }

 private:
  std::mutex mutex_;
  int64_t count_ = 0;
  int64_t next_ = 1;
  bool has_ended_ = false;
};

struct MonitorReport {
  const char* key;    // of [parallel]
  std::string where;  // "between ..."
  CodecWarning warn;
};

// `Interface` is Codec or Sparsifier.
template <typename Interface>
class MonitoredCodec : public Interface {
 public:
  MonitoredCodec(std::shared_ptr<const Interface> codec, MonitorReport report)
      : codec_(std::move(codec)), report_(std::move(report)) {}

  int64_t wire_bytes(int64_t n) const override { return codec_->wire_bytes(n); }
  CodecBound bound() const override { return codec_->bound(); }
  CodecCast cast() const override { return codec_->cast(); }

  void encode(std::span<const float> values, std::span<std::byte> bytes) const override {
    codec_->encode(values, bytes);
    if (!sampler_.is_due()) {
      return;
    }
    const SignalLoss loss = signal_loss(*codec_, values, bytes);
    if (loss.lost > kMostSignalLost && sampler_.end()) {
      report_.warn(fmt::format(
          "{} loses {:.0f}% of the signal {}, and turns {:.0f}% of the values into zeros, which "
          "can ruin training; use quantize8 or bf16",
          report_.key, 100 * loss.lost, report_.where, 100 * loss.zeroed));
    }
  }

  void decode(std::span<const std::byte> bytes, std::span<float> values) const override {
    codec_->decode(bytes, values);
  }

 protected:
  const Interface& codec() const { return *codec_; }

 private:
  std::shared_ptr<const Interface> codec_;
  MonitorReport report_;
  mutable BlockSampler sampler_;
};

// A gradient at the kept indices is exact, so only the activations are measured.
class MonitoredSparsifier final : public MonitoredCodec<Sparsifier> {
 public:
  using MonitoredCodec::MonitoredCodec;

  void replace_values(std::span<const float> values, std::span<std::byte> bytes) const override {
    codec().replace_values(values, bytes);
  }
};

std::shared_ptr<const Codec> monitor_codec(std::shared_ptr<const Codec> codec, const char* key,
                                           std::string where, const CodecWarning& warn) {
  MonitorReport report{key, std::move(where), warn};
  if (auto sparsifier = std::dynamic_pointer_cast<const Sparsifier>(codec)) {
    return std::make_shared<MonitoredSparsifier>(std::move(sparsifier), std::move(report));
  }
  return std::make_shared<MonitoredCodec<Codec>>(std::move(codec), std::move(report));
}

}  // namespace

SignalLoss signal_loss(const Codec& codec, std::span<const float> values,
                       std::span<const std::byte> bytes) {
  std::vector<float> decoded(values.size());
  codec.decode(bytes, decoded);
  double errors = 0;
  double magnitudes = 0;
  int64_t num_nonzero = 0;
  int64_t num_zeroed = 0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    errors += std::abs(values[i] - decoded[i]);
    magnitudes += std::abs(values[i]);
    num_nonzero += values[i] != 0 ? 1 : 0;
    num_zeroed += values[i] != 0 && decoded[i] == 0 ? 1 : 0;
  }
  // Loss scaling overflows on purpose, and the run reports any other overflow.
  if (num_nonzero == 0 || !std::isfinite(errors + magnitudes)) {
    return {};
  }
  return {errors / magnitudes, static_cast<double>(num_zeroed) / static_cast<double>(num_nonzero)};
}

LinkCodecs monitor_link_codecs(LinkCodecs codecs, const CodecWarning& warn) {
  for (auto& [link, codec] : codecs) {
    codec = monitor_codec(codec, "boundary_codec",
                          fmt::format("between stages {} and {}", link.from, link.to), warn);
  }
  return codecs;
}

std::shared_ptr<const Codec> monitor_reduction_codec(std::shared_ptr<const Codec> codec,
                                                     const CodecWarning& warn) {
  return codec == nullptr ? nullptr
                          : monitor_codec(std::move(codec), "codec", "in an all-reduce", warn);
}

}  // namespace millrace
