#include "millrace/runtime/checkpoint/safetensors.h"

#include <ATen/ops/empty.h>
#include <c10/util/accumulate.h>
#include <fmt/format.h>

#include <cerrno>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <functional>
#include <system_error>
#include <utility>

#include "millrace/base/document.h"
#include "millrace/base/dtypes.h"
#include "millrace/base/file.h"
#include "millrace/base/safetensors_header.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/model/layer.h"

namespace millrace {
namespace {

const DtypeEntry& safetensors_dtype(const TensorEntry& entry) {
  const DtypeEntry* known = find_dtype_entry(&DtypeEntry::name, entry.dtype);
  if (known != nullptr && !known->safetensors.empty()) {
    return *known;
  }
  throw Error(ErrorCode::kUnsupported,
              fmt::format("tensor {} has dtype {}, which cannot be saved as safetensors",
                          in_quotes(entry.name), entry.dtype));
}

std::vector<StoredTensor> read_header(uint64_t file_bytes, const ReadBytes& read,
                                      const std::string& file) {
  std::vector<StoredTensor> tensors;
  for (const SafetensorsEntry& entry : read_safetensors_header(file_bytes, read, file)) {
    const DtypeEntry* known = find_dtype_entry(&DtypeEntry::safetensors, entry.dtype);
    MILLRACE_CHECK(known != nullptr, entry.dtype);
    tensors.push_back({entry.name, static_cast<at::ScalarType>(known->number), entry.shape,
                       entry.begin, entry.end});
  }
  return tensors;
}

at::Tensor read_stored(const StoredTensor& stored, const ReadBytes& read) {
  at::Tensor tensor = at::empty(stored.shape, stored.dtype);
  if (tensor.numel() > 0) {
    read(static_cast<uint64_t>(stored.begin), tensor.nbytes(), tensor.data_ptr());
  }
  return tensor;
}

}  // namespace

TensorEntry entry_of(const NamedTensor& item) {
  return {item.name, item.layer, dtype_name(item.tensor.scalar_type()), item.tensor.sizes().vec()};
}

at::ScalarType dtype_of(const TensorEntry& entry) {
  return static_cast<at::ScalarType>(safetensors_dtype(entry).number);
}

int64_t stored_bytes(const TensorEntry& entry) {
  return c10::multiply_integers(entry.shape) *
         static_cast<int64_t>(c10::elementSize(dtype_of(entry)));
}

std::string safetensors_header(const std::vector<TensorEntry>& tensors,
                               const std::map<std::string, std::string>& metadata) {
  Value header = Value::map();
  if (!metadata.empty()) {
    Value& table = header.set(kSafetensorsMetadataKey, Value::map());
    for (const auto& [key, value] : metadata) {
      table.set(key, Value::of(value));
    }
  }
  int64_t offset = 0;
  for (const TensorEntry& item : tensors) {
    const int64_t bytes = stored_bytes(item);
    Value entry = Value::map();
    entry.set("dtype", Value::of(std::string(safetensors_dtype(item).safetensors)));
    entry.set("shape", value_list(item.shape));
    entry.set("data_offsets", Value::list({Value::of(offset), Value::of(offset + bytes)}));
    header.set(item.name, std::move(entry));
    offset += bytes;
  }
  std::string text = to_json(header, -1);
  // The payload starts at a multiple of 8 bytes, as readers that map the file expect.
  text.append(
      (kSafetensorsLengthBytes - text.size() % kSafetensorsLengthBytes) % kSafetensorsLengthBytes,
      ' ');
  const auto length = static_cast<uint64_t>(text.size());
  return std::string(reinterpret_cast<const char*>(&length), kSafetensorsLengthBytes) + text;
}

std::string encode_safetensors(const std::vector<NamedTensor>& tensors,
                               const std::map<std::string, std::string>& metadata) {
  std::vector<TensorEntry> entries;
  std::size_t bytes = 0;
  for (const NamedTensor& item : tensors) {
    entries.push_back(entry_of(item));
    bytes += item.tensor.nbytes();
  }
  std::string content = safetensors_header(entries, metadata);
  content.reserve(content.size() + bytes);
  for (const NamedTensor& item : tensors) {
    if (item.tensor.numel() > 0) {
      const at::Tensor tensor = item.tensor.cpu().resolve_conj().resolve_neg().contiguous();
      content.append(static_cast<const char*>(tensor.data_ptr()), tensor.nbytes());
    }
  }
  return content;
}

std::vector<NamedTensor> decode_safetensors(const std::string& content, const std::string& file) {
  const auto read = [&content](uint64_t offset, std::size_t bytes, void* destination) {
    std::memcpy(destination, content.data() + offset, bytes);
  };
  std::vector<NamedTensor> tensors;
  for (const StoredTensor& stored : read_header(content.size(), read, file)) {
    tensors.push_back({stored.name, "", read_stored(stored, read)});
  }
  return tensors;
}

std::vector<NamedTensor> read_safetensors(const std::string& path) {
  SafetensorsFile file(path);
  std::vector<NamedTensor> tensors;
  for (const StoredTensor& stored : file.tensors()) {
    tensors.push_back({stored.name, "", file.read(stored)});
  }
  return tensors;
}

SafetensorsFile::SafetensorsFile(std::string path) : path_(std::move(path)) {
  const auto unreadable = [this](const std::string& why) {
    return Error(ErrorCode::kBadFile, why).in_file(path_);
  };
  std::error_code failure;
  if (std::filesystem::is_directory(path_, failure)) {
    throw unreadable("expected a safetensors file, found a directory");
  }
  const uint64_t file_bytes = std::filesystem::file_size(path_, failure);
  if (failure) {
    throw unreadable(fmt::format("cannot open: {}; check the path", failure.message()));
  }
  stream_.open(path_, std::ios::binary);
  if (!stream_) {
    throw unreadable("cannot open: " + std::generic_category().message(errno));
  }
  tensors_ = read_header(file_bytes, std::bind_front(&SafetensorsFile::read_bytes, this), path_);
  for (std::size_t i = 0; i < tensors_.size(); ++i) {
    index_[tensors_[i].name] = i;
  }
}

const StoredTensor* SafetensorsFile::find(const std::string& name) const {
  const auto found = index_.find(name);
  return found == index_.end() ? nullptr : &tensors_[found->second];
}

at::Tensor SafetensorsFile::read(const StoredTensor& stored) {
  return read_stored(stored, std::bind_front(&SafetensorsFile::read_bytes, this));
}

void SafetensorsFile::read_into(const StoredTensor& stored, const at::Tensor& target) {
  MILLRACE_CHECK(
      target.is_contiguous() && static_cast<int64_t>(target.nbytes()) == stored.end - stored.begin,
      stored.name);
  if (target.numel() > 0) {
    read_bytes(static_cast<uint64_t>(stored.begin), target.nbytes(), target.data_ptr());
  }
}

void SafetensorsFile::read_bytes(uint64_t offset, std::size_t bytes, void* destination) {
  stream_.seekg(static_cast<std::streamoff>(offset));
  if (!stream_.read(static_cast<char*>(destination), static_cast<std::streamsize>(bytes))) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("cannot read {} bytes at offset {}", bytes, offset))
        .in_file(path_);
  }
}

SafetensorsWriter::SafetensorsWriter(const std::string& path, std::vector<TensorEntry> tensors)
    : tensors_(std::move(tensors)), file_(path) {
  file_.append(safetensors_header(tensors_));
}

uint32_t SafetensorsWriter::write(const at::Tensor& values) {
  const TensorEntry& entry = tensors_.at(checksums_.size());
  const at::Tensor dense = values.cpu().resolve_conj().resolve_neg().contiguous();
  MILLRACE_CHECK(dense.numel() == c10::multiply_integers(entry.shape) &&
                     dense.scalar_type() == dtype_of(entry),
                 entry.name);
  file_.append({static_cast<const char*>(dense.data_ptr()), dense.nbytes()});
  return checksums_[entry.name] = crc32_of(dense.data_ptr(), dense.nbytes());
}

TensorChecksums SafetensorsWriter::finish() {
  MILLRACE_CHECK(checksums_.size() == tensors_.size());
  file_.finish();
  return checksums_;
}

}  // namespace millrace
