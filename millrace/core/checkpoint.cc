#include "millrace/core/checkpoint.h"

#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <limits>
#include <numeric>
#include <set>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"

namespace millrace {
namespace {

std::string nonempty_text(Reader& reader, const char* key) {
  std::string text = reader.text(key);
  if (text.empty()) {
    throw reader.error(key, "expected a name, found empty text");
  }
  return text;
}

void check_tensor_shape(const Reader& reader, const std::vector<int64_t>& shape) {
  int64_t elements = 1;
  for (const int64_t size : shape) {
    if (size < 0) {
      throw reader.error("shape", fmt::format("expected sizes of 0 or more, found {}", size));
    }
    if (__builtin_mul_overflow(elements, size, &elements)) {
      throw reader.error("shape", "the tensor would have more elements than 64 bits can count");
    }
  }
}

uint32_t checksum_from(Reader& reader) {
  const int64_t crc = reader.count("crc32", 0);
  if (crc > std::numeric_limits<uint32_t>::max()) {
    throw reader.error("crc32", fmt::format("expected a number of 32 bits, found {}", crc));
  }
  return static_cast<uint32_t>(crc);
}

TensorSlice slice_from(Reader& reader) {
  TensorSlice slice{nonempty_text(reader, "file"), nonempty_text(reader, "key"),
                    reader.integers("offsets"), reader.integers("shape"), checksum_from(reader)};
  if (slice.file.find('/') != std::string::npos) {
    throw reader.error("file", "expected a file in the checkpoint's own folder");
  }
  reader.finish();
  return slice;
}

bool is_slice_within(const TensorSlice& slice, const std::vector<int64_t>& whole) {
  bool inside = slice.offsets.size() == whole.size() && slice.shape.size() == whole.size();
  for (std::size_t axis = 0; inside && axis < whole.size(); ++axis) {
    inside = slice.offsets[axis] >= 0 && slice.shape[axis] >= 0 &&
             slice.shape[axis] <= whole[axis] - slice.offsets[axis];
  }
  return inside;
}

int64_t elements_of_block(const std::vector<int64_t>& shape) {
  return std::accumulate(shape.begin(), shape.end(), int64_t{1}, std::multiplies<>());
}

// Adds the names to `seen`, which must not have them yet.
std::vector<TensorEntry> tensor_entries_from(Reader& reader, std::set<std::string>& seen) {
  std::vector<TensorEntry> tensors;
  for (Reader& item : reader.objects("tensors")) {
    const std::string& name = tensors.emplace_back(tensor_entry_from(item)).name;
    if (!seen.insert(name).second) {
      throw item.error("name", fmt::format("tensor {} is listed twice", in_quotes(name)));
    }
  }
  return tensors;
}

std::map<std::string, std::string> text_table_from(Reader& reader, const char* key) {
  std::map<std::string, std::string> table;
  if (const Value* value = reader.raw(key)) {
    Reader members = reader.object(key);
    for (const auto& member : value->object) {
      table[member.first] = members.text(member.first);
    }
  }
  return table;
}

Value text_table_value(const std::map<std::string, std::string>& table) {
  Value value = Value::map();
  for (const auto& [key, text] : table) {
    value.object.emplace_back(key, Value::of(text));
  }
  return value;
}

Value tensor_entries_value(const std::vector<TensorEntry>& tensors) {
  Value list = Value::list();
  for (const TensorEntry& tensor : tensors) {
    list.push(to_value(tensor));
  }
  return list;
}

void read_version_2_keys(Reader& reader, std::set<std::string>& names,
                         CheckpointManifest& manifest) {
  if (manifest.version > 1 || reader.has("identity")) {
    manifest.finite = reader.boolean("finite");
    Reader identity = reader.object("identity");
    manifest.identity = identity_from(identity);
  }
  manifest.aliases = text_table_from(reader, "aliases");
  for (const auto& [alias, name] : manifest.aliases) {
    if (names.contains(alias) || !names.contains(name)) {
      throw reader.error(
          "aliases", fmt::format("{} must be a new name for a listed tensor", in_quotes(alias)));
    }
  }
  if (reader.has("loss_scale")) {
    Reader scale = reader.object("loss_scale");
    manifest.loss_scale = {scale.quantity("scale"), scale.count("finite_steps", 0)};
    scale.finish();
  }
  manifest.stream_state = reader.text("stream_state", "");
  manifest.num_parts = reader.has("parts") ? reader.count("parts", 1) : 0;
  if (reader.has("replicas")) {
    Reader replicas = reader.object("replicas");
    replicas.object("layout");  // must be an object
    manifest.replica_layout = *replicas.raw("layout");
    manifest.replica_tensors = tensor_entries_from(replicas, names);
    replicas.finish();
  }
}

}  // namespace

bool slices_overlap(const TensorSlice& a, const TensorSlice& b) {
  for (std::size_t axis = 0; axis < a.shape.size(); ++axis) {
    if (std::max(a.offsets[axis], b.offsets[axis]) >=
        std::min(a.offsets[axis] + a.shape[axis], b.offsets[axis] + b.shape[axis])) {
      return false;
    }
  }
  return true;
}

std::string why_not_covered(const TensorEntry& tensor) {
  const std::vector<TensorSlice>& slices = tensor.slices;
  if (slices.empty() || slices.size() > kMaxTensorSlices) {
    return fmt::format("expected 1 to {} slices, found {}", kMaxTensorSlices, slices.size());
  }
  int64_t uncovered = elements_of_block(tensor.shape);
  for (std::size_t i = 0; i < slices.size(); ++i) {
    if (!is_slice_within(slices[i], tensor.shape)) {
      return fmt::format("slice {} does not lie within its tensor", i);
    }
    for (std::size_t earlier = 0; earlier < i; ++earlier) {
      if (slices_overlap(slices[i], slices[earlier])) {
        return fmt::format("slice {} overlaps slice {}", i, earlier);
      }
    }
    uncovered -= elements_of_block(slices[i].shape);
  }
  return uncovered == 0 ? "" : fmt::format("{} elements are in no slice", uncovered);
}

TensorEntry tensor_entry_from(Reader& reader) {
  TensorEntry tensor{nonempty_text(reader, "name"), reader.text("layer"),
                     nonempty_text(reader, "dtype"), reader.integers("shape")};
  check_tensor_shape(reader, tensor.shape);
  if (reader.has("slices")) {
    for (Reader& item : reader.objects("slices")) {
      tensor.slices.push_back(slice_from(item));
    }
    if (const std::string problem = why_not_covered(tensor); !problem.empty()) {
      throw reader.error("slices", problem);
    }
  } else {
    tensor.crc32 = checksum_from(reader);
  }
  reader.finish();
  return tensor;
}

Value to_value(const TensorEntry& tensor) {
  Value item = Value::map();
  item.set("name", Value::of(tensor.name));
  item.set("layer", Value::of(tensor.layer));
  item.set("dtype", Value::of(tensor.dtype));
  item.set("shape", value_list(tensor.shape));
  if (tensor.slices.empty()) {
    item.set("crc32", Value::of(static_cast<int64_t>(tensor.crc32)));
    return item;
  }
  Value& slices = item.set("slices", Value::list());
  for (const TensorSlice& slice : tensor.slices) {
    Value one = Value::map();
    one.set("file", Value::of(slice.file));
    one.set("key", Value::of(slice.key));
    one.set("offsets", value_list(slice.offsets));
    one.set("shape", value_list(slice.shape));
    one.set("crc32", Value::of(static_cast<int64_t>(slice.crc32)));
    slices.push(std::move(one));
  }
  return item;
}

RunIdentity identity_from(Reader& reader) {
  RunIdentity identity{text_table_from(reader, "values"), reader.texts("classes")};
  reader.finish();
  return identity;
}

Value to_value(const RunIdentity& identity) {
  Value value = Value::map();
  value.set("values", text_table_value(identity.values));
  value.set("classes", value_list(identity.classes));
  return value;
}

CheckpointManifest manifest_from(const Document& document) {
  Reader reader(document);
  CheckpointManifest manifest;
  const Value* version = document.root.find("version");
  manifest.version = version != nullptr && version->integer == 1 ? 1 : 2;
  expect_artifact(reader, "checkpoint", manifest.version);
  manifest.model = reader.text("model");
  manifest.step = reader.count("step", 0);
  manifest.epoch = reader.count("epoch", 0);
  manifest.step_in_epoch = reader.count("step_in_epoch", 0);
  manifest.batch = reader.count("batch", 1);
  manifest.samples = reader.count("samples", 0);
  manifest.seed = static_cast<uint64_t>(reader.count("seed", 0));
  manifest.optimizer = reader.text("optimizer");
  std::set<std::string> names;
  manifest.tensors = tensor_entries_from(reader, names);
  read_version_2_keys(reader, names, manifest);
  reader.finish();
  return manifest;
}

Value to_value(const CheckpointManifest& manifest) {
  // Files hold signed integers; run.toml gives no seed beyond them.
  MILLRACE_CHECK(manifest.seed <= static_cast<uint64_t>(std::numeric_limits<int64_t>::max()),
                 "a seed above 2^63-1 cannot be written to a file");
  Value root = Value::map();
  root.set("artifact", Value::of("checkpoint"));
  root.set("version", Value::of(manifest.version));
  root.set("model", Value::of(manifest.model));
  root.set("step", Value::of(manifest.step));
  root.set("epoch", Value::of(manifest.epoch));
  root.set("step_in_epoch", Value::of(manifest.step_in_epoch));
  root.set("batch", Value::of(manifest.batch));
  root.set("samples", Value::of(manifest.samples));
  root.set("seed", Value::of(static_cast<int64_t>(manifest.seed)));
  root.set("optimizer", Value::of(manifest.optimizer));
  root.set("tensors", tensor_entries_value(manifest.tensors));
  root.set("finite", Value::of(manifest.finite));
  root.set("identity", to_value(manifest.identity));
  if (!manifest.aliases.empty()) {
    root.set("aliases", text_table_value(manifest.aliases));
  }
  if (manifest.loss_scale) {
    Value& scale = root.set("loss_scale", Value::map());
    scale.set("scale", Value::of(manifest.loss_scale->scale));
    scale.set("finite_steps", Value::of(manifest.loss_scale->finite_steps));
  }
  if (!manifest.stream_state.empty()) {
    root.set("stream_state", Value::of(manifest.stream_state));
  }
  if (manifest.num_parts > 0) {
    root.set("parts", Value::of(manifest.num_parts));
  }
  if (!manifest.replica_tensors.empty()) {
    Value& replicas = root.set("replicas", Value::map());
    replicas.set("layout", manifest.replica_layout);
    replicas.set("tensors", tensor_entries_value(manifest.replica_tensors));
  }
  return root;
}

}  // namespace millrace
