#include "millrace/core/profile.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <functional>
#include <limits>
#include <map>
#include <queue>
#include <set>
#include <unordered_map>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/limits.h"
#include "millrace/core/workspace.h"

namespace millrace {
namespace {

constexpr double kLaunchBoundFactor = 1.5;

const std::vector<std::string>& measured_fields() {
  static const std::vector<std::string> kFields = {
      "forward_s",          "input_gradient_s", "weight_gradient_s", "update_s",
      "output_bytes",       "parameter_bytes",  "stash_bytes",       "kept_bytes",
      "shared_stash_bytes", "workspace_bytes",  "frozen_bytes"};
  return kFields;
}

std::vector<int64_t> shape_from(Reader& reader, const std::string& key) {
  std::vector<int64_t> shape;
  if (!reader.has(key)) {
    return shape;
  }
  double elements = 1;
  for (const double extent : reader.numbers(key)) {
    if (!(extent >= 0) || extent > 1e15 || extent != std::floor(extent)) {
      throw reader.error(key, fmt::format("expected whole numbers from 0, found {}", extent));
    }
    elements *= std::max(extent, 1.0);
    if (elements > static_cast<double>(kProfileBytesLimit)) {
      throw reader.error(key, fmt::format("expected at most {} elements", kProfileBytesLimit));
    }
    shape.push_back(static_cast<int64_t>(extent));
  }
  return shape;
}

BlockProfile block_from(Reader reader, int64_t parameter_bytes) {
  BlockProfile block{
      .degrees = reader.integers("degrees"),
      .parameter_bytes = bounded_count(reader, "parameter_bytes", 0, parameter_bytes),
      .forward_all_reduces = reader.count("forward_all_reduces", 0, 0),
      .backward_all_reduces = reader.count("backward_all_reduces", 0, 0),
      .shards_output = reader.boolean("shards_output", false)};
  reader.finish();
  return block;
}

Value block_value(const BlockProfile& block) {
  Value value = Value::map();
  value.set("degrees", value_list(block.degrees));
  value.set("parameter_bytes", Value::of(block.parameter_bytes));
  value.set("forward_all_reduces", Value::of(block.forward_all_reduces));
  value.set("backward_all_reduces", Value::of(block.backward_all_reduces));
  value.set("shards_output", Value::of(block.shards_output));
  return value;
}

void read_frozen_bytes(Reader& reader, LayerProfile& layer) {
  layer.frozen_bytes = bounded_count(reader, "frozen_bytes", 0, kProfileBytesLimit, 0);
  if (!reader.has("shared_frozen")) {
    return;
  }
  int64_t unshared = layer.frozen_bytes;
  for (Reader& item : reader.objects("shared_frozen")) {
    layer.shared_frozen.push_back({item.text("layer"), bounded_count(item, "bytes", 0, unshared)});
    unshared -= layer.shared_frozen.back().bytes;
    item.finish();
  }
}

void write_frozen_bytes(const LayerProfile& layer, Value& item) {
  if (layer.frozen_bytes > 0) {
    item.set("frozen_bytes", Value::of(layer.frozen_bytes));
  }
  if (layer.shared_frozen.empty()) {
    return;
  }
  Value list = Value::list();
  for (const SharedFrozenBytes& shared : layer.shared_frozen) {
    Value entry = Value::map();
    entry.set("layer", Value::of(shared.layer));
    entry.set("bytes", Value::of(shared.bytes));
    list.push(std::move(entry));
  }
  item.set("shared_frozen", std::move(list));
}

LayerProfile layer_from(Reader& reader) {
  LayerProfile layer;
  layer.name = reader.text("name");
  if (layer.name.empty()) {
    throw reader.error("name", "expected the layer's name, found empty text");
  }
  layer.forward_s = bounded_seconds(reader, "forward_s");
  layer.input_gradient_s = bounded_seconds(reader, "input_gradient_s");
  layer.weight_gradient_s = bounded_seconds(reader, "weight_gradient_s");
  layer.update_s = bounded_seconds(reader, "update_s", 0.0);
  layer.launch_s = bounded_seconds(reader, "launch_s", 0.0);
  layer.largest_weight_bytes =
      bounded_count(reader, "largest_weight_bytes", 0, kProfileBytesLimit, 0);
  layer.fixed_share = reader.quantity("fixed_share", 0.0);
  if (layer.fixed_share > 1) {
    throw reader.error("fixed_share", fmt::format("expected 0 to 1, found {}", layer.fixed_share));
  }
  layer.output_bytes = bounded_count(reader, "output_bytes", 0, kProfileBytesLimit);
  layer.parameter_bytes = bounded_count(reader, "parameter_bytes", 0, kProfileBytesLimit);
  read_frozen_bytes(reader, layer);
  layer.stash_bytes = bounded_count(reader, "stash_bytes", 0, kProfileBytesLimit);
  layer.kept_bytes = bounded_count(reader, "kept_bytes", 0, kProfileBytesLimit, layer.stash_bytes);
  layer.shared_stash_bytes = bounded_count(reader, "shared_stash_bytes", 0, kProfileBytesLimit, 0);
  layer.workspace_bytes = bounded_count(reader, "workspace_bytes", 0, kProfileBytesLimit, 0);
  layer.forward_spread_s = bounded_seconds(reader, "forward_spread_s", 0.0);
  layer.input_gradient_spread_s = bounded_seconds(reader, "input_gradient_spread_s", 0.0);
  layer.weight_gradient_spread_s = bounded_seconds(reader, "weight_gradient_spread_s", 0.0);
  layer.forward_flops = reader.quantity("forward_flops", 0.0);
  layer.input_gradient_flops = reader.quantity("input_gradient_flops", 0.0);
  layer.weight_gradient_flops = reader.quantity("weight_gradient_flops", 0.0);
  layer.kind = reader.text("kind", "");
  layer.input_shape = shape_from(reader, "input_shape");
  layer.output_shape = shape_from(reader, "output_shape");
  layer.weight_shape = shape_from(reader, "weight_shape");
  layer.most_parts = reader.count("most_parts", 1, 1);
  layer.tiles = {.splits_samples = reader.boolean("splits_samples", false),
                 .most_rows = reader.count("most_rows", 1, 1),
                 .halo_rows = reader.count("halo_rows", 0, 0),
                 .most_channels = reader.count("most_channels", 1, 1),
                 .gathered_channels = reader.count("gathered_channels", 0, 0),
                 .is_tied = reader.boolean("tied", false),
                 .most_columns = reader.count("most_columns", 1, 1),
                 .halo_columns = reader.count("halo_columns", 0, 0),
                 .splits_sequence = reader.boolean("splits_sequence", false),
                 .key_value_bytes = reader.count("key_value_bytes", 0, 0)};
  if (reader.has("block")) {
    layer.block = block_from(reader.object("block"), layer.parameter_bytes);
  }
  if (reader.has("estimated")) {
    layer.estimated = reader.texts("estimated");
  }
  std::set<std::string> seen;
  for (const std::string& field : layer.estimated) {
    const auto& fields = measured_fields();
    if (std::find(fields.begin(), fields.end(), field) == fields.end()) {
      throw reader.error("estimated",
                         fmt::format("expected names of this layer's numbers, found {}{}",
                                     in_quotes(field), did_you_mean(field, fields)));
    }
    if (!seen.insert(field).second) {
      throw reader.error("estimated", fmt::format("{} is listed twice", in_quotes(field)));
    }
  }
  reader.finish();
  return layer;
}

using Indices = std::unordered_map<std::string, std::size_t>;
using Successors = std::vector<std::vector<std::size_t>>;

// Some cycle among the layers that a topological order could not place (num_missing > 0 edges
// left).
std::string describe_cycle(const std::vector<LayerProfile>& layers, const Successors& successors,
                           const std::vector<std::size_t>& num_missing) {
  // Walk backwards: every layer left has a predecessor left, so the walk must meet itself.
  std::vector<std::size_t> predecessor(layers.size(), layers.size());
  for (std::size_t i = 0; i < layers.size(); ++i) {
    for (const std::size_t next : successors[i]) {
      if (num_missing[i] > 0) {
        predecessor[next] = i;
      }
    }
  }
  std::size_t at = 0;
  while (num_missing[at] == 0) {
    ++at;
  }
  std::vector<bool> visited(layers.size(), false);
  while (!visited[at]) {
    visited[at] = true;
    at = predecessor[at];
  }
  std::vector<std::string> names = {in_quotes(layers[at].name)};
  for (std::size_t i = predecessor[at]; i != at; i = predecessor[i]) {
    names.push_back(in_quotes(layers[i].name));
  }
  names.push_back(names.front());
  std::reverse(names.begin(), names.end());
  return join(names, " -> ");
}

void read_edges(Profile& profile, Reader& reader, const Indices& indices) {
  std::vector<std::string> names;
  for (const LayerProfile& layer : profile.layers) {
    names.push_back(layer.name);
  }
  std::set<std::pair<std::string, std::string>> seen;
  for (Reader& item : reader.objects("edges")) {
    ProfileEdge edge{item.text("from"), item.text("to")};
    item.finish();
    for (const auto& [key, name] : {std::pair("from", &edge.from), std::pair("to", &edge.to)}) {
      if (indices.count(*name) == 0) {
        throw item.error(key, fmt::format("no layer is called {}{}", in_quotes(*name),
                                          did_you_mean(*name, names)));
      }
    }
    if (edge.from == edge.to) {
      throw item.error("to", fmt::format("layer {} cannot feed itself", in_quotes(edge.to)));
    }
    if (!seen.emplace(edge.from, edge.to).second) {
      throw item.error("", fmt::format("the edge from {} to {} is listed twice",
                                       in_quotes(edge.from), in_quotes(edge.to)));
    }
    profile.edges.push_back(std::move(edge));
  }
}

}  // namespace

int64_t total_frozen_bytes(const std::vector<const LayerProfile*>& layers) {
  int64_t total = 0;
  std::map<std::string_view, int64_t> shared;  // by the first reader
  for (const LayerProfile* layer : layers) {
    total += layer->frozen_bytes;
    for (const SharedFrozenBytes& part : layer->shared_frozen) {
      total -= part.bytes;
      shared[part.layer] = std::max(shared[part.layer], part.bytes);
    }
  }
  for (const LayerProfile* layer : layers) {
    shared.erase(layer->name);
  }
  for (const auto& [first_reader, bytes] : shared) {
    total += bytes;
  }
  return total;
}

Profile with_samples(Profile profile, int64_t samples) {
  MILLRACE_CHECK(samples > 0);
  const double factor =
      static_cast<double>(samples) / static_cast<double>(profile.samples_per_microbatch);
  if (const std::optional<std::string> limit = exceeded_limit(profile, factor)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("for a batch of {}, {}; use a smaller batch",
                            counted(samples, "sample"), *limit));
  }
  for (LayerProfile& layer : profile.layers) {
    const double time_factor = layer.time_factor(factor);
    for (double* seconds : {&layer.forward_s, &layer.input_gradient_s, &layer.weight_gradient_s,
                            &layer.forward_spread_s, &layer.input_gradient_spread_s,
                            &layer.weight_gradient_spread_s}) {
      *seconds *= time_factor;
    }
    for (int64_t* bytes :
         {&layer.output_bytes, &layer.stash_bytes, &layer.kept_bytes, &layer.shared_stash_bytes}) {
      *bytes = static_cast<int64_t>(static_cast<double>(*bytes) * factor);
    }
    layer.workspace_bytes = scaled_workspace_bytes(layer, factor);
    layer.fixed_share /= time_factor;
  }
  profile.samples_per_microbatch = samples;
  return profile;
}

void note_fixed_shares(Profile& profile, const Profile& fewer) {
  MILLRACE_CHECK(profile.layers.size() == fewer.layers.size() &&
                 fewer.samples_per_microbatch < profile.samples_per_microbatch);
  const double factor = static_cast<double>(fewer.samples_per_microbatch) /
                        static_cast<double>(profile.samples_per_microbatch);
  for (std::size_t l = 0; l < profile.layers.size(); ++l) {
    LayerProfile& layer = profile.layers[l];
    // A pass that only waits for its launches shows nothing about the device's own fixed time.
    const double launch_bound_s = kLaunchBoundFactor * layer.launch_s;
    if (fewer.layers[l].compute_s() < launch_bound_s && launch_bound_s <= layer.compute_s()) {
      layer.fixed_share = 0;
    } else if (layer.compute_s() > 0) {
      const double ratio = fewer.layers[l].compute_s() / layer.compute_s();
      layer.fixed_share = std::clamp((ratio - factor) / (1 - factor), 0.0, 1.0);
    }
  }
}

std::optional<std::string> sort_layers(Profile& profile) {
  const std::size_t count = profile.layers.size();
  Indices indices;
  for (std::size_t i = 0; i < count; ++i) {
    indices.emplace(profile.layers[i].name, i);
  }
  Successors successors(count);
  std::vector<std::size_t> num_missing(count, 0);
  for (const ProfileEdge& edge : profile.edges) {
    successors[indices.at(edge.from)].push_back(indices.at(edge.to));
    ++num_missing[indices.at(edge.to)];
  }
  std::priority_queue<std::size_t, std::vector<std::size_t>, std::greater<>> ready;
  for (std::size_t i = 0; i < count; ++i) {
    if (num_missing[i] == 0) {
      ready.push(i);
    }
  }
  std::vector<LayerProfile> sorted;
  while (!ready.empty()) {
    const std::size_t i = ready.top();
    ready.pop();
    sorted.push_back(profile.layers[i]);
    for (const std::size_t next : successors[i]) {
      if (--num_missing[next] == 0) {
        ready.push(next);
      }
    }
  }
  if (sorted.size() < count) {
    return describe_cycle(profile.layers, successors, num_missing);
  }
  profile.layers = std::move(sorted);
  return std::nullopt;
}

Profile profile_from(const Document& document) {
  Reader reader(document);
  expect_artifact(reader, "profile", 1);
  Profile profile;
  profile.model = reader.text("model");
  profile.machine = reader.text("machine", "");
  profile.dtype = reader.text("dtype", profile.dtype);
  profile.samples_per_microbatch = reader.count("samples_per_microbatch", 1);
  const int64_t busy_ranks = reader.count("busy_ranks", 1, 1);
  if (busy_ranks > std::numeric_limits<int>::max()) {
    throw reader.error("busy_ranks",
                       fmt::format("expected a number of ranks, found {}", busy_ranks));
  }
  profile.busy_ranks = static_cast<int>(busy_ranks);
  profile.threads = static_cast<int>(bounded_count(reader, "threads", 1, kThreadLimit, 1));
  profile.peak_flops_per_s = reader.quantity("peak_flops_per_s", 0.0);
  profile.shared_update_ratio = reader.quantity("shared_update_ratio", 0.0);
  if (profile.shared_update_ratio > kMaxSharedUpdateRatio) {
    throw reader.error("shared_update_ratio",
                       fmt::format("expected 0 to {}, found {}", kMaxSharedUpdateRatio,
                                   profile.shared_update_ratio));
  }

  Indices indices;
  for (Reader& item : reader.objects("layers")) {
    LayerProfile layer = layer_from(item);
    const auto [earlier, is_new] = indices.emplace(layer.name, profile.layers.size());
    if (!is_new) {
      throw item.error("name", fmt::format("layer {} is listed twice: also layers[{}]",
                                           in_quotes(layer.name), earlier->second));
    }
    profile.layers.push_back(std::move(layer));
  }
  if (profile.layers.empty()) {
    throw reader.error("layers", "expected at least one layer, found none");
  }
  if (const std::optional<std::string> limit = exceeded_limit(profile)) {
    throw reader.error("layers", *limit);
  }
  if (reader.has("edges")) {
    read_edges(profile, reader, indices);
  }
  reader.raw("edges");
  reader.finish();
  if (profile.edges.empty()) {
    make_chain(profile);
  } else {
    if (const std::optional<std::string> cycle = sort_layers(profile)) {
      throw reader.error("edges", "the layers must form no cycle, found " + *cycle);
    }
  }
  return profile;
}

Value to_value(const Profile& profile) {
  Value root = Value::map();
  root.set("artifact", Value::of("profile"));
  root.set("version", Value::of(1));
  root.set("model", Value::of(profile.model));
  root.set("machine", Value::of(profile.machine));
  root.set("dtype", Value::of(profile.dtype));
  root.set("samples_per_microbatch", Value::of(profile.samples_per_microbatch));
  root.set("busy_ranks", Value::of(profile.busy_ranks));
  if (profile.threads > 1) {
    root.set("threads", Value::of(profile.threads));
  }
  root.set("peak_flops_per_s", Value::of(profile.peak_flops_per_s));
  if (profile.shared_update_ratio > 0) {
    root.set("shared_update_ratio", Value::of(profile.shared_update_ratio));
  }
  Value layers = Value::list();
  for (const LayerProfile& layer : profile.layers) {
    Value item = Value::map();
    item.set("name", Value::of(layer.name));
    item.set("forward_s", Value::of(layer.forward_s));
    item.set("input_gradient_s", Value::of(layer.input_gradient_s));
    item.set("weight_gradient_s", Value::of(layer.weight_gradient_s));
    item.set("update_s", Value::of(layer.update_s));
    item.set("fixed_share", Value::of(layer.fixed_share));
    if (layer.largest_weight_bytes > 0) {
      item.set("largest_weight_bytes", Value::of(layer.largest_weight_bytes));
    }
    if (layer.launch_s > 0) {
      item.set("launch_s", Value::of(layer.launch_s));
    }
    item.set("output_bytes", Value::of(layer.output_bytes));
    item.set("parameter_bytes", Value::of(layer.parameter_bytes));
    write_frozen_bytes(layer, item);
    item.set("stash_bytes", Value::of(layer.stash_bytes));
    item.set("kept_bytes", Value::of(layer.kept_bytes));
    item.set("shared_stash_bytes", Value::of(layer.shared_stash_bytes));
    item.set("forward_spread_s", Value::of(layer.forward_spread_s));
    item.set("input_gradient_spread_s", Value::of(layer.input_gradient_spread_s));
    item.set("weight_gradient_spread_s", Value::of(layer.weight_gradient_spread_s));
    item.set("forward_flops", Value::of(layer.forward_flops));
    item.set("input_gradient_flops", Value::of(layer.input_gradient_flops));
    item.set("weight_gradient_flops", Value::of(layer.weight_gradient_flops));
    if (!layer.kind.empty()) {
      item.set("kind", Value::of(layer.kind));
    }
    if (!layer.kind.empty() || !layer.input_shape.empty() || !layer.output_shape.empty() ||
        !layer.weight_shape.empty()) {
      item.set("input_shape", value_list(layer.input_shape));
      item.set("output_shape", value_list(layer.output_shape));
      item.set("weight_shape", value_list(layer.weight_shape));
    }
    if (layer.workspace_bytes > 0) {
      item.set("workspace_bytes", Value::of(layer.workspace_bytes));
    }
    if (layer.most_parts > 1) {
      item.set("most_parts", Value::of(layer.most_parts));
    }
    if (layer.tiles != TileProfile{}) {
      item.set("splits_samples", Value::of(layer.tiles.splits_samples));
      item.set("most_rows", Value::of(layer.tiles.most_rows));
      item.set("halo_rows", Value::of(layer.tiles.halo_rows));
    }
    if (layer.tiles.most_columns > 1 || layer.tiles.halo_columns > 0) {
      item.set("most_columns", Value::of(layer.tiles.most_columns));
      item.set("halo_columns", Value::of(layer.tiles.halo_columns));
    }
    if (layer.tiles.splits_sequence || layer.tiles.key_value_bytes > 0) {
      item.set("splits_sequence", Value::of(layer.tiles.splits_sequence));
      item.set("key_value_bytes", Value::of(layer.tiles.key_value_bytes));
    }
    if (layer.tiles.most_channels > 1 || layer.tiles.gathered_channels > 0) {
      item.set("most_channels", Value::of(layer.tiles.most_channels));
      item.set("gathered_channels", Value::of(layer.tiles.gathered_channels));
    }
    if (layer.tiles.is_tied) {
      item.set("tied", Value::of(true));
    }
    if (!layer.block.degrees.empty()) {
      item.set("block", block_value(layer.block));
    }
    if (!layer.estimated.empty()) {
      item.set("estimated", value_list(layer.estimated));
    }
    layers.push(std::move(item));
  }
  root.set("layers", std::move(layers));
  Value edges = Value::list();
  for (const ProfileEdge& edge : profile.edges) {
    Value item = Value::map();
    item.set("from", Value::of(edge.from));
    item.set("to", Value::of(edge.to));
    edges.push(std::move(item));
  }
  root.set("edges", std::move(edges));
  return root;
}

void make_chain(Profile& profile) {
  profile.edges.clear();
  for (std::size_t i = 1; i < profile.layers.size(); ++i) {
    profile.edges.push_back({profile.layers[i - 1].name, profile.layers[i].name});
  }
}

bool is_chain(const std::vector<std::string>& layers, const std::vector<ProfileEdge>& edges) {
  if (edges.size() + 1 != std::max<std::size_t>(layers.size(), 1)) {
    return false;
  }
  std::set<std::pair<std::string, std::string>> listed;
  for (const ProfileEdge& edge : edges) {
    listed.emplace(edge.from, edge.to);
  }
  for (std::size_t i = 1; i < layers.size(); ++i) {
    if (listed.count({layers[i - 1], layers[i]}) == 0) {
      return false;
    }
  }
  return true;
}

bool is_chain(const Profile& profile) { return is_chain(layer_names(profile), profile.edges); }

std::vector<std::string> layer_names(const Profile& profile) {
  std::vector<std::string> names;
  names.reserve(profile.layers.size());
  for (const LayerProfile& layer : profile.layers) {
    names.push_back(layer.name);
  }
  return names;
}

}  // namespace millrace
