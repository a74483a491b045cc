// Profile: what each layer of a model costs on one device. Made by the profiler (or imported), read
// by planner and simulator. A plain value; see docs/formats.md for its JSON form.
//
// All seconds and bytes are for one microbatch of `samples_per_microbatch` samples.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace {

// A layer's part in an attention or feed-forward block under tensor parallelism.
struct BlockProfile {
  std::vector<int64_t> degrees{};    // at which it is sharded so, ascending
  int64_t parameter_bytes = 0;       // of the sharded parameters
  int64_t forward_all_reduces = 0;   // each of the output's size
  int64_t backward_all_reduces = 0;  // each of the input's size
  bool shards_output = false;
  bool operator==(const BlockProfile&) const = default;
};

// How a plan's layer_splits can divide a layer; see core/layer_split.h.
struct TileProfile {
  bool splits_samples = false;
  int64_t most_rows = 1;  // the rows of its output, if they can be divided
  int64_t halo_rows = 0;  // input rows that two adjacent tiles both read
  // Of a layer whose products are split by channels one by one: the least and the sum of their
  // widths.
  int64_t most_channels = 1;
  int64_t gathered_channels = 0;
  bool is_tied = false;      // shares a weight with another layer, so every rank holds its weights
  int64_t most_columns = 1;  // these two are as those of rows
  int64_t halo_columns = 0;
  bool splits_sequence = false;
  int64_t key_value_bytes = 0;  // of one sample; its parts pass them around the ring
  bool operator==(const TileProfile&) const = default;
};

// Constants that a layer shares with an earlier one, such as a frozen tied embedding.
struct SharedFrozenBytes {
  std::string layer;  // the first that reads them
  int64_t bytes = 0;
  bool operator==(const SharedFrozenBytes&) const = default;
};

struct LayerProfile {
  std::string name;
  double forward_s = 0;
  double input_gradient_s = 0;   // I half of the backward
  double weight_gradient_s = 0;  // W half of the backward
  double update_s = 0;           // optimizer step over this layer's parameters, once a step
  // Of the first three, the share that stays however many samples there are, 0 to 1: weights are
  // read and gradients of weights written once a microbatch. The rest is in proportion to the
  // samples.
  double fixed_share = 0;
  int64_t output_bytes = 0;  // activation handed to the next layer; its gradient has the same size
  int64_t parameter_bytes = 0;
  int64_t stash_bytes = 0;  // alive from forward to backward (I where it is split)
  int64_t kept_bytes = 0;   // alive from I to W
  // Alive from forward to backward, too, but made by a layer before and counted in its stash: adds
  // to the stash of a stage that starts here.
  int64_t shared_stash_bytes = 0;
  // Half the distance between the first and third quarter of the repeats of each time above; 0
  // where it is unknown.
  double forward_spread_s = 0;
  double input_gradient_spread_s = 0;
  double weight_gradient_spread_s = 0;
  // Multiplications and additions of one forward pass, counted from shapes; the halves of the
  // backward likewise. 0 where the layer does not count them.
  double forward_flops = 0;
  double input_gradient_flops = 0;
  double weight_gradient_flops = 0;
  // What the layer is, for those who predict its times: Layer::kind, and the shapes of one sample
  // (of all inputs' first) and of its first parameter. Empty where unknown.
  std::string kind;
  std::vector<int64_t> input_shape;
  std::vector<int64_t> output_shape;
  std::vector<int64_t> weight_shape;
  int64_t most_parts = 1;              // that it can be split in, see Plan::split_parts
  int64_t workspace_bytes = 0;         // temporary, within one of its passes
  std::vector<std::string> estimated;  // names of fields above that were not measured
  BlockProfile block{};
  TileProfile tiles{};
  // The stored bytes of the constants that it reads, such as frozen weights, and the parts of those
  // that earlier layers read too.
  int64_t frozen_bytes = 0;
  std::vector<SharedFrozenBytes> shared_frozen{};
  // On a GPU, the time in which the host launches the operators of the three passes. No microbatch
  // is faster, however small it is. At most compute_s().
  double launch_s = 0;
  int64_t largest_weight_bytes = 0;  // of its trained tensors; 0 where it is unknown

  bool is_in_block(int64_t degree) const { return std::ranges::count(block.degrees, degree) > 0; }
  bool can_split(int64_t degree) const { return degree <= most_parts || is_in_block(degree); }
  double flops() const { return forward_flops + input_gradient_flops + weight_gradient_flops; }
  double backward_s() const { return input_gradient_s + weight_gradient_s; }
  double compute_s() const { return forward_s + backward_s(); }
  // What the first three are multiplied by for `factor` times the samples.
  double time_factor(double factor) const {
    const double least = launch_s > 0 ? launch_s / std::max(launch_s, compute_s()) : 0;
    return std::max(least, fixed_share + (1 - fixed_share) * factor);
  }
  bool operator==(const LayerProfile&) const = default;
};

// The frozen_bytes of layers that are held together. What they share counts once.
int64_t total_frozen_bytes(const std::vector<const LayerProfile*>& layers);

struct ProfileEdge {
  std::string from;
  std::string to;
  bool operator==(const ProfileEdge&) const = default;
};

inline constexpr double kMaxSharedUpdateRatio = 1000;

struct Profile {
  std::string model;
  std::string machine;  // processor name and core count; empty when unknown
  std::string dtype = "float32";
  int64_t samples_per_microbatch = 1;
  int busy_ranks = 1;  // ranks of the machine that were busy while it was measured
  int threads = 1;     // intra-op threads of each of them
  // Most FLOPs a second that one rank reached in a matrix product while all `busy_ranks`
  // multiplied; 0 where it was not measured.
  double peak_flops_per_s = 0;
  // The time in which `busy_ranks` threads sum their gradients and share one update, divided by the
  // layers' update_s; 0 where it was not measured.
  double shared_update_ratio = 0;
  std::vector<LayerProfile> layers;  // in an order that respects the edges
  std::vector<ProfileEdge>
      edges;  // empty in a file means a chain in order; always explicit in memory

  bool operator==(const Profile&) const = default;
};

// Reading validates: unique non-empty layer names, known edge ends, no cycle, layer order respects
// the edges (a file whose layers are out of order is sorted, keeping file order among equals),
// finite non-negative numbers. Throws Error(kBadFile/kInvalidArgument) with file and key.
Profile profile_from(const Document& document);
Value to_value(const Profile& profile);

// The same layers for so many samples at a time, above 0.
Profile with_samples(Profile profile, int64_t samples);

// Sets every layer's fixed_share by what the same layers take for fewer samples; and as how many
// these are best measured.
void note_fixed_shares(Profile& profile, const Profile& fewer);
constexpr int64_t fewer_samples(int64_t samples) { return samples < 8 ? 1 : samples / 8; }

// Sorts the layers so that edges point forwards; among those that could come next, the present
// order decides. Edges must name layers. Layers that form a cycle stay as they are and are
// described:
// "`a` -> `b` -> `a`".
std::optional<std::string> sort_layers(Profile& profile);

// The edges 0->1->2... of a chain; true when the profile's DAG is exactly that chain.
void make_chain(Profile& profile);
bool is_chain(const Profile& profile);
bool is_chain(const std::vector<std::string>& layers, const std::vector<ProfileEdge>& edges);

// The layers' names, in order.
std::vector<std::string> layer_names(const Profile& profile);

}  // namespace millrace
