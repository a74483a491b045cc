#include "millrace/runtime/checkpoint/export.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <fstream>
#include <functional>
#include <map>
#include <set>
#include <string_view>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/paths.h"
#include "millrace/base/safetensors_header.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/checkpoint/safetensors.h"
#include "millrace/runtime/checkpoint/safetensors_index.h"

namespace millrace {
namespace {

constexpr int64_t kDefaultShardBytes = 5'000'000'000;
constexpr const char* kSafetensorsSuffix = ".safetensors";
constexpr const char* kShardIndexSuffix = ".index.json";

// Of the shapes and dtypes of the parameters and buffers, with one element of memory each.
StateDict placeholder_state(const Model& model) {
  StateDict state;
  const at::ScalarType dtype = model.dtype();
  for (const LayerPtr& layer : model.layers) {
    for (const ParameterSpec& parameter : layer->parameters()) {
      const std::string name = layer->tensor_name(parameter.name);
      const bool is_converted =
          model.converted != nullptr && model.converted->tensors.contains(name);
      state[name] = at::empty({}, is_converted ? model.converted->tensors.at(name).dtype : dtype)
                        .expand(parameter.shape);
    }
    for (const BufferSpec& buffer : layer->buffers()) {
      state[layer->tensor_name(buffer.name)] =
          at::empty({}, buffer.initial.defined() ? buffer.initial.scalar_type() : dtype)
              .expand(buffer.shape);
    }
  }
  return state;
}

std::vector<WeightsExporter::Item> exported_items(const Model& model) {
  const StateDict placeholders = placeholder_state(model);
  std::map<const c10::TensorImpl*, std::string> sources;
  for (const auto& [name, tensor] : placeholders) {
    sources[tensor.unsafeGetTensorImpl()] = name;
  }
  std::vector<WeightsExporter::Item> items;
  for (const auto& [key, tensor] : public_state(model, placeholders)) {
    const std::string& source = sources[tensor.unsafeGetTensorImpl()];
    items.push_back({entry_of({key, "", tensor}), source, source.empty() ? tensor : at::Tensor()});
  }
  for (const auto& [name, tensor] : model.data_tensors) {
    items.push_back({entry_of({name, "", tensor}), "", tensor});
  }
  for (const WeightsExporter::Item& item : items) {
    dtype_of(item.entry);  // throws before anything is written
  }
  // Widest dtype first, so that every tensor is aligned for readers that map the file.
  std::ranges::stable_sort(items, {}, [](const WeightsExporter::Item& item) {
    return std::pair(-static_cast<int>(c10::elementSize(dtype_of(item.entry))),
                     std::string_view(item.source));
  });
  return items;
}

std::string unfinished_name(const std::filesystem::path& file) {
  return fmt::format("{}.tmp.{}", file.string(), ::getpid());
}

// Whether `name` is `stem`-NNNNN-of-NNNNN.safetensors.
bool is_shard_name(std::string name, const std::string& stem) {
  if (!name.starts_with(stem)) {
    return false;
  }
  name.erase(0, stem.size());
  std::ranges::replace_if(
      name, [](char c) { return c >= '0' && c <= '9'; }, '0');
  return name == std::string("-00000-of-00000") + kSafetensorsSuffix;
}

// Whether an export of any release wrote this safetensors file. The start of the header tells: the
// safetensors library writes the same JSON without spaces.
bool is_exported_file(const std::filesystem::path& file) {
  constexpr std::string_view kStart = R"({"__metadata__": {"format": "pt")";
  std::string found(kSafetensorsLengthBytes + kStart.size(), '\0');
  std::error_code ignored;
  if (std::filesystem::is_regular_file(file, ignored)) {
    std::ifstream(file, std::ios::binary).read(found.data(), std::ssize(found));
  }
  return found.ends_with(kStart);
}

// Whether an export wrote all the shards that are left of this index.
bool is_exported_index(const std::filesystem::path& index) {
  std::set<std::filesystem::path> shards;
  try {
    for (const auto& [tensor, shard] : weight_map_from(read_document(index))) {
      shards.insert(index.parent_path() / shard);
    }
  } catch (const Error&) {
    return false;
  }
  return std::ranges::all_of(shards, [](const std::filesystem::path& shard) {
    std::error_code ignored;
    return is_exported_file(shard) || !std::filesystem::exists(shard, ignored);
  });
}

}  // namespace

std::vector<std::string> export_order(const Model& model) {
  std::vector<std::string> names;
  for (const WeightsExporter::Item& item : exported_items(model)) {
    if (!item.source.empty() && (names.empty() || names.back() != item.source)) {
      names.push_back(item.source);
    }
  }
  return names;
}

WeightsExporter::WeightsExporter(const Model& model, const std::string& path,
                                 int64_t max_shard_bytes, std::string preprocessing)
    : items_(exported_items(model)), whole_(path), preprocessing_(std::move(preprocessing)) {
  std::error_code ignored;
  const bool is_folder = path.ends_with('/') || std::filesystem::is_directory(path, ignored) ||
                         (max_shard_bytes > 0 && !has_suffix(path, kSafetensorsSuffix));
  sharded_ = is_folder || max_shard_bytes > 0;
  if (is_folder) {
    make_directories(path);
    whole_ /= std::string("model") + kSafetensorsSuffix;
  }
  if (sharded_) {
    assign_shards(max_shard_bytes > 0 ? max_shard_bytes : kDefaultShardBytes);
    reject_other_weights();
  } else {
    files_ = {whole_};
  }
}

WeightsExporter::~WeightsExporter() {
  file_.reset();
  std::error_code ignored;
  for (const std::filesystem::path& file : files_) {
    std::filesystem::remove(unfinished_name(file), ignored);
  }
}

void WeightsExporter::assign_shards(int64_t max_shard_bytes) {
  std::size_t last = 0;
  int64_t held = 0;
  for (Item& item : items_) {
    const int64_t bytes = stored_bytes(item.entry);
    if (held > 0 && bytes > max_shard_bytes - held) {
      ++last;
      held = 0;
    }
    item.file = last;
    held += bytes;
  }
  for (std::size_t shard = 0; shard <= last; ++shard) {
    files_.push_back(whole_.parent_path() / fmt::format("{}-{:05}-of-{:05}{}",
                                                        whole_.stem().string(), shard + 1, last + 1,
                                                        kSafetensorsSuffix));
  }
}

void WeightsExporter::reject_other_weights() const {
  for (const std::filesystem::path& file : affected_files()) {
    std::error_code ignored;
    const bool is_index = has_suffix(file.string(), kShardIndexSuffix);
    if (std::filesystem::exists(file, ignored) &&
        !(is_index ? is_exported_index(file) : is_exported_file(file))) {
      throw Error(ErrorCode::kInvalidArgument,
                  "the export would overwrite weights that no export wrote; choose another "
                  "folder, or move this file away")
          .in_file(file);
    }
  }
}

void WeightsExporter::start_file() {
  if (file_) {
    file_->finish();
  }
  std::vector<TensorEntry> entries;
  for (std::size_t i = next_; i < items_.size() && items_[i].file == num_started_; ++i) {
    entries.push_back(items_[i].entry);
  }
  std::map<std::string, std::string> metadata = {{"format", "pt"}};
  if (!preprocessing_.empty()) {
    metadata["preprocessing"] = preprocessing_;
  }
  const std::string header = safetensors_header(entries, metadata);
  const std::filesystem::path& file = files_[num_started_++];
  file_.emplace(unfinished_name(file), file.string()).append(header);
  bytes_ += std::ssize(header);
}

void WeightsExporter::append(const at::Tensor& tensor) {
  const Item& item = items_[next_];
  if (item.file == num_started_) {
    start_file();
  }
  const at::Tensor dense = tensor.cpu().resolve_conj().resolve_neg().contiguous();
  MILLRACE_CHECK(
      dense.sizes().equals(item.entry.shape) && dense.scalar_type() == dtype_of(item.entry),
      item.entry.name);
  file_->append({static_cast<const char*>(dense.const_data_ptr()), dense.nbytes()});
  release_pages(tensor);
  bytes_ += static_cast<int64_t>(dense.nbytes());
  ++next_;
}

void WeightsExporter::append_constants() {
  while (next_ < items_.size() && items_[next_].source.empty()) {
    append(items_[next_].constant);
  }
}

void WeightsExporter::write(const at::Tensor& tensor) {
  append_constants();
  const std::string& source = items_.at(next_).source;
  while (next_ < items_.size() && items_[next_].source == source) {
    append(tensor.to(dtype_of(items_[next_].entry)));  // rounds a master
  }
  release_pages(tensor);
}

ExportedFiles WeightsExporter::commit() {
  append_constants();
  MILLRACE_CHECK(next_ == items_.size());
  if (!file_) {
    start_file();
  }
  file_->finish();
  for (const std::filesystem::path& file : files_) {
    std::error_code failed;
    std::filesystem::rename(unfinished_name(file), file, failed);
    if (failed) {
      throw_write_error(file.string(), failed.value());
    }
  }
  ExportedFiles exported{whole_.string(), std::ssize(items_), bytes_};
  if (sharded_) {
    exported.path = write_index();
    exported.shards = std::ssize(files_);
    std::error_code ignored;
    for (const std::filesystem::path& file : outdated_files()) {
      std::filesystem::remove(file, ignored);
    }
  }
  sync_directory(std::filesystem::absolute(whole_).parent_path());
  return exported;
}

std::string WeightsExporter::write_index() const {
  int64_t total = 0;
  Value weight_map = Value::map();
  for (const Item& item : items_) {
    total += stored_bytes(item.entry);
    weight_map.set(item.entry.name, Value::of(files_[item.file].filename().string()));
  }
  Value index = Value::map();
  index.set("metadata", Value::map()).set("total_size", Value::of(total));
  index.set("weight_map", std::move(weight_map));
  std::string path = whole_.string() + kShardIndexSuffix;
  write_file_atomically(path, to_json(index) + "\n");
  return path;
}

// Of an earlier export under this name. Transformers would prefer its single file to the index.
std::vector<std::filesystem::path> WeightsExporter::outdated_files() const {
  std::error_code ignored;
  std::vector<std::filesystem::path> outdated = {whole_};
  for (const auto& entry : std::filesystem::directory_iterator(
           std::filesystem::absolute(whole_).parent_path(), ignored)) {
    const std::filesystem::path name = entry.path().filename();
    if (is_shard_name(name.string(), whole_.stem().string()) &&
        std::ranges::find(files_, whole_.parent_path() / name) == files_.end() &&
        is_exported_file(entry.path())) {
      outdated.push_back(entry.path());
    }
  }
  return outdated;
}

std::vector<std::filesystem::path> WeightsExporter::affected_files() const {
  if (!sharded_) {
    return files_;
  }
  std::vector<std::filesystem::path> files = outdated_files();
  files.insert(files.end(), files_.begin(), files_.end());
  files.emplace_back(whole_.string() + kShardIndexSuffix);
  return files;
}

}  // namespace millrace
