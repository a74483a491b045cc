// The compression of a pipeline's boundary tensors and their gradients: [parallel] boundary_codec.
// It names a codec of codec.h, or a sparsifier, which drops too much for an all-reduce.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "millrace/core/action.h"
#include "millrace/core/plan.h"
#include "millrace/planning/collective/codec.h"

namespace millrace {

struct BoundaryCodec {
  std::string name = "none";
  std::optional<int64_t> ratio{};  // of a sparsifier: uncompressed bytes over sent bytes
  MethodOptions options{};         // of a codec

  bool compresses() const { return name != "none"; }
  bool is_adaptive() const { return name.ends_with("ada-top-k"); }
};

// The codec of each link that has one, for both directions.
using LinkCodecs = std::map<StageLink, std::shared_ptr<const Codec>>;

// Of a send or a receive. Both ends of a message see one link, whichever way it goes.
inline StageLink stage_link_of(const Action& action) {
  return {std::min(action.stage, action.peer_stage), std::max(action.stage, action.peer_stage)};
}

BoundaryCodec boundary_codec_of(const ParallelConfig& config);

// The codec of a link whose uncompressed messages take `relative_time` (0 to 1) times as long as
// those of the slowest link; null if it sends them uncompressed. Throws Error(kInvalidArgument) for
// an unknown name, a bad option, or a ratio without a sparsifier.
std::shared_ptr<const Codec> make_link_codec(const BoundaryCodec& choice, double relative_time = 1);

// What `bytes` of float32 values take as one block.
int64_t encoded_bytes(const Codec& codec, int64_t bytes);
// Uncompressed over sent bytes, for a large block.
double compression_ratio(const Codec& codec);

}  // namespace millrace
