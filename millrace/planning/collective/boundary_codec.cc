// AdaTopK compresses each link in proportion to its time, so that all take as long as the slowest
// one does after compression, and fast links lose little or nothing.
//
// Source: "FusionLLM: A Decentralized LLM Training System on Geo-distributed GPUs with Adaptive
// Compression", arXiv 2410.12707. The formula for a link's ratio is a reconstruction.
// The paper keeps a gradient's own largest values, as the `independent-` sparsifiers do. The others
// send it at the indices that the activations kept.
#include "millrace/planning/collective/boundary_codec.h"

#include <fmt/format.h>

#include <cmath>
#include <functional>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/find_entry.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/collective/quantize4.h"
#include "millrace/planning/collective/top_k.h"

namespace millrace {
namespace {

struct BoundaryCodecEntry {
  std::string name;
  // Empty for a sparsifier.
  std::function<std::unique_ptr<Codec>(const MethodOptions&)> make{};
};

std::vector<BoundaryCodecEntry> boundary_codec_entries() {
  std::vector<BoundaryCodecEntry> entries;
  for (const CodecEntry& codec : codecs()) {
    entries.push_back(
        {codec.name, [&codec](const MethodOptions& options) { return codec.make(options); }});
  }
  entries.push_back({"quantize4", [](const MethodOptions&) { return make_quantize4(); }});
  for (const char* name : {"top-k", "ada-top-k", "independent-top-k", "independent-ada-top-k"}) {
    entries.push_back({.name = name});
  }
  return entries;
}

}  // namespace

BoundaryCodec boundary_codec_of(const ParallelConfig& config) {
  return {.name = config.boundary_codec,
          .ratio = config.boundary_ratio,
          .options = config.codec_options};
}

std::shared_ptr<const Codec> make_link_codec(const BoundaryCodec& choice, double relative_time) {
  static const std::vector<BoundaryCodecEntry> entries = boundary_codec_entries();
  if (const auto& make = find_entry(entries, choice.name, "a boundary codec").make) {
    if (choice.ratio) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("boundary codec {} takes no ratio; remove the ratio, or use top-k or "
                              "ada-top-k",
                              choice.name));
    }
    return choice.compresses() ? make(choice.options) : nullptr;
  }
  const int64_t ratio = choice.ratio.value_or(kDefaultTopKRatio);
  if (ratio < kMinTopKRatio || ratio > kMaxTopKRatio) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected a ratio from {} to {} for boundary codec {}, found {}",
                            kMinTopKRatio, kMaxTopKRatio, choice.name, ratio));
  }
  const int64_t link_ratio =
      choice.is_adaptive() ? std::llround(static_cast<double>(ratio) * relative_time) : ratio;
  if (link_ratio < kMinTopKRatio) {
    return nullptr;
  }
  if (choice.name.starts_with("independent-")) {
    return make_independent_top_k(link_ratio);
  }
  return make_top_k(link_ratio);
}

int64_t encoded_bytes(const Codec& codec, int64_t bytes) {
  constexpr int64_t kValueBytes = sizeof(float);
  return codec.wire_bytes((bytes + kValueBytes - 1) / kValueBytes);
}

double compression_ratio(const Codec& codec) {
  constexpr int64_t kLargeBytes = int64_t{1} << 48;
  return static_cast<double>(kLargeBytes) / static_cast<double>(encoded_bytes(codec, kLargeBytes));
}

}  // namespace millrace
