#include "millrace/runtime/checkpoint/checkpoint.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <set>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/model/layer.h"
#include "millrace/runtime/checkpoint/part_files.h"
#include "millrace/runtime/checkpoint/slice_tables.h"
#include "millrace/runtime/checkpoint/slices.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

Error damaged_checkpoint(const SafetensorsFile& file, const std::string& what) {
  return Error(ErrorCode::kBadFile, what + "; the file is damaged, use another checkpoint")
      .in_file(file.path());
}

const StoredTensor& stored_tensor(const SafetensorsFile& file, const std::string& key) {
  const StoredTensor* stored = file.find(key);
  if (stored == nullptr) {
    throw damaged_checkpoint(file, fmt::format("tensor {} is missing", in_quotes(key)));
  }
  return *stored;
}

const StoredTensor& matching_tensor(const SafetensorsFile& file, const TensorEntry& entry) {
  const StoredTensor& stored = stored_tensor(file, entry.name);
  if (dtype_name(stored.dtype) != entry.dtype || stored.shape != entry.shape) {
    throw damaged_checkpoint(
        file, fmt::format("tensor {}: expected {} [{}], found {} [{}]", entry.name, entry.dtype,
                          fmt::join(entry.shape, ", "), dtype_name(stored.dtype),
                          fmt::join(stored.shape, ", ")));
  }
  return stored;
}

void check_contents(const SafetensorsFile& file, const std::vector<TensorEntry>& expected) {
  std::set<std::string> names;
  for (const TensorEntry& entry : expected) {
    names.insert(matching_tensor(file, entry).name);
  }
  if (names.size() != file.tensors().size()) {
    throw damaged_checkpoint(file, fmt::format("it holds {} tensors, but the manifest names {}",
                                               file.tensors().size(), names.size()));
  }
}

}  // namespace

std::string recorded_preprocessing(const RunIdentity& identity) {
  const auto found = identity.values.find(kPreprocessingKey);
  return found == identity.values.end() ? "" : found->second;
}

std::optional<std::string> find_checkpoint(const std::string& path) {
  std::error_code ignored;
  if (fs::exists(fs::path(path) / kManifestFile, ignored)) {
    return path;
  }
  for (const fs::path& dir : {fs::path(path), fs::path(path) / "checkpoints"}) {
    if (fs::exists(dir / kLatestFile, ignored)) {
      return (dir / trim(read_file((dir / kLatestFile).string()))).string();
    }
  }
  return std::nullopt;
}

std::string resolve_checkpoint(const std::string& path) {
  if (std::optional<std::string> found = find_checkpoint(path)) {
    return *std::move(found);
  }
  throw Error(ErrorCode::kBadFile,
              "no checkpoint here: expected manifest.json, or latest, or checkpoints/latest")
      .in_file(path);
}

CheckpointReader::CheckpointReader(const std::string& path)
    : path_(path), manifest_(manifest_from(read_document(fs::path(path) / kManifestFile))) {
  if (manifest_.version == 1) {
    add_replicas_of_version_1();
  }
  if (manifest_.num_parts > 0) {
    tables_.emplace((fs::path(path_) / kSliceTablesFile).string());
  }
  for (const TensorEntry& entry : manifest_.tensors) {
    add(entry, kTensorsFile);
  }
  for (const TensorEntry& entry : manifest_.replica_tensors) {
    add(entry, kReplicaTensorsFile);
  }
  const std::size_t num_files = expected_.size() + static_cast<std::size_t>(manifest_.num_parts);
  const auto require = [&](const std::string& file) {
    std::error_code ignored;
    if (num_files <= kMostOpenFiles || !fs::exists(fs::path(path_) / file, ignored)) {
      open(file);
    }
  };
  for (const auto& [file, tensors] : expected_) {
    require(file);
  }
  for (int process = 0; process < manifest_.num_parts; ++process) {
    require(part_file_name(process));
  }
}

std::vector<NamedTensor> CheckpointReader::read_user_tensors() {
  return read_extra_file(kUserTensorsFile, kUserChecksumKey);
}

std::vector<NamedTensor> CheckpointReader::read_data_tensors() {
  return read_extra_file(kDataTensorsFile, kDataChecksumKey);
}

std::vector<NamedTensor> CheckpointReader::read_extra_file(const char* name,
                                                           const char* checksum_key) {
  const auto expected = manifest_.identity.values.find(checksum_key);
  if (expected == manifest_.identity.values.end()) {
    return {};
  }
  SafetensorsFile file((fs::path(path_) / name).string());
  std::vector<NamedTensor> tensors;
  uint32_t checksum = 0;
  for (const StoredTensor& stored : file.tensors()) {
    const at::Tensor tensor = file.read(stored);
    checksum += crc32_of(tensor.data_ptr(), tensor.nbytes());
    tensors.push_back({stored.name, "", tensor});
  }
  if (std::to_string(checksum) != expected->second) {
    throw damaged_checkpoint(file, "its checksum differs from the manifest's");
  }
  return tensors;
}

SafetensorsFile& CheckpointReader::open(const std::string& file) {
  if (const auto found = files_.find(file); found != files_.end()) {
    return found->second;
  }
  if (files_.size() == kMostOpenFiles) {
    files_.erase(files_.begin());
  }
  SafetensorsFile opened((fs::path(path_) / file).string());
  if (!tables_) {
    check_contents(opened, expected_.at(file));
  }
  return files_.emplace(file, std::move(opened)).first->second;
}

// Version 1 lists them in a file of their own, without shapes.
void CheckpointReader::add_replicas_of_version_1() {
  const fs::path list = fs::path(path_) / "replicas.json";
  if (!fs::exists(list)) {
    return;
  }
  const Document document = read_document(list);
  Reader reader(document);
  expect_artifact(reader, "replicas", 1);
  reader.object("layout");  // must be an object
  manifest_.replica_layout = *reader.raw("layout");
  std::optional<SafetensorsFile> file;
  for (Reader& item : reader.objects("tensors")) {
    if (!file) {
      file.emplace((fs::path(path_) / kReplicaTensorsFile).string());
    }
    const StoredTensor& stored = stored_tensor(*file, item.text("name"));
    manifest_.replica_tensors.push_back({stored.name, "", dtype_name(stored.dtype), stored.shape,
                                         static_cast<uint32_t>(item.count("crc32", 0))});
    item.finish();
  }
  reader.finish();
}

void CheckpointReader::add(const TensorEntry& entry, const char* file) {
  std::vector<TensorSlice>& slices = (entries_[entry.name] = entry).slices;
  if (slices.empty() && !tables_) {
    slices.push_back(
        {file, entry.name, std::vector<int64_t>(entry.shape.size()), entry.shape, entry.crc32});
  }
  for (const TensorSlice& slice : slices) {
    expected_[slice.file].push_back({slice.key, "", entry.dtype, slice.shape});
  }
}

std::vector<TensorSlice> CheckpointReader::slices_of(const TensorEntry& entry) {
  if (!tables_) {
    return entry.slices;
  }
  std::vector<TensorSlice> slices = slices_in_table(
      tables_->read(stored_tensor(*tables_, entry.name)), entry, manifest_.num_parts);
  if (slices.empty()) {
    throw damaged_checkpoint(
        *tables_, fmt::format("the slices of tensor {} do not match the manifest", entry.name));
  }
  return slices;
}

void CheckpointReader::read_slice(const TensorSlice& slice, const at::Tensor& target) {
  SafetensorsFile& file = open(slice.file);
  const at::Tensor tensor =
      target.is_contiguous() ? target : at::empty(slice.shape, target.options());
  const TensorEntry expected = entry_of({slice.key, "", tensor});
  file.read_into(matching_tensor(file, expected), tensor);
  const uint32_t found = crc32_of(tensor.data_ptr(), tensor.nbytes());
  if (found != slice.crc32) {
    throw damaged_checkpoint(file, fmt::format("tensor {}: expected checksum {:08x}, found {:08x}",
                                               slice.key, slice.crc32, found));
  }
  if (!tensor.is_same(target)) {
    target.copy_(tensor);
  }
}

at::Tensor CheckpointReader::read(const std::string& name,
                                  const std::vector<StridedRange>& ranges) {
  const auto alias = manifest_.aliases.find(name);
  const TensorEntry& entry = entries_.at(alias == manifest_.aliases.end() ? name : alias->second);
  const std::vector<RangeSlice> wanted = slices_of_ranges(entry.shape, ranges);
  const std::vector<TensorSlice> slices = slices_of(entry);
  at::Tensor whole = at::empty(entry.shape, dtype_of(entry));
  for (const TensorSlice& slice : slices) {
    if (std::ranges::none_of(
            wanted, [&](const RangeSlice& each) { return slices_overlap(each.slice, slice); })) {
      continue;
    }
    at::Tensor block = whole;
    for (std::size_t axis = 0; axis < slice.shape.size(); ++axis) {
      block = block.narrow(static_cast<int64_t>(axis), slice.offsets[axis], slice.shape[axis]);
    }
    read_slice(slice, block);
  }
  return whole;
}

LoadedCheckpoint read_checkpoint(const std::string& path) {
  CheckpointReader reader(path);
  LoadedCheckpoint checkpoint{reader.manifest(), {}};
  for (const TensorEntry& entry : checkpoint.manifest.tensors) {
    checkpoint.tensors.push_back({entry.name, entry.layer, reader.read(entry.name)});
  }
  return checkpoint;
}

}  // namespace millrace
