#include "millrace/checkpoint/safetensors.h"

#include <ATen/ops/empty.h>
#include <c10/util/accumulate.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <functional>
#include <system_error>
#include <utility>

#include "millrace/base/document.h"
#include "millrace/base/text.h"
#include "millrace/model/layer.h"

namespace millrace {
namespace {

static_assert(std::endian::native == std::endian::little, "safetensors payloads are little-endian");

constexpr std::size_t kLengthBytes = 8;
constexpr uint64_t kMaxHeaderBytes = 100'000'000;  // the format's own limit
constexpr const char* kMetadataKey = "__metadata__";

constexpr std::array<std::pair<const char*, at::ScalarType>, 10> kDtypes = {{
    {"BOOL", at::kBool},
    {"U8", at::kByte},
    {"I8", at::kChar},
    {"I16", at::kShort},
    {"I32", at::kInt},
    {"I64", at::kLong},
    {"F16", at::kHalf},
    {"BF16", at::kBFloat16},
    {"F32", at::kFloat},
    {"F64", at::kDouble},
}};

const std::pair<const char*, at::ScalarType>& safetensors_dtype(const TensorEntry& entry) {
  for (const auto& known : kDtypes) {
    if (entry.dtype == dtype_name(known.second)) {
      return known;
    }
  }
  throw Error(ErrorCode::kUnsupported,
              fmt::format("tensor {} has dtype {}, which cannot be saved as safetensors",
                          in_quotes(entry.name), entry.dtype));
}

Error malformed(const std::string& file, const std::string& what) {
  return Error(ErrorCode::kBadFile, what + "; the file is damaged or is not a safetensors file")
      .in_file(file);
}

at::ScalarType read_stored_dtype(Reader& reader) {
  const std::string found = reader.text("dtype");
  std::vector<std::string> names;
  for (const auto& [name, dtype] : kDtypes) {
    if (found == name) {
      return dtype;
    }
    names.emplace_back(name);
  }
  throw Error(ErrorCode::kBadFile,
              fmt::format("tensor {} has dtype {}; supported: {}", in_quotes(reader.path()),
                          in_quotes(found), join(names, ", ")))
      .in_file(reader.file());
}

StoredTensor read_header_entry(Reader& reader) {
  StoredTensor entry{
      .name = reader.path(), .dtype = read_stored_dtype(reader), .shape = reader.integers("shape")};
  // Sizes of 0 count as 1 here, because the strides of an empty tensor must not overflow either.
  auto bytes = static_cast<int64_t>(c10::elementSize(entry.dtype));
  for (const int64_t size : entry.shape) {
    if (size < 0 || __builtin_mul_overflow(bytes, std::max<int64_t>(size, 1), &bytes)) {
      throw reader.error("shape",
                         fmt::format("[{}] is not a valid shape", fmt::join(entry.shape, ", ")));
    }
  }
  if (std::ranges::count(entry.shape, 0) > 0) {
    bytes = 0;
  }
  const std::vector<int64_t> offsets = reader.integers("data_offsets");
  if (offsets.size() != 2 || offsets[0] < 0 || offsets[1] < offsets[0] ||
      offsets[1] - offsets[0] != bytes) {
    throw reader.error("data_offsets", fmt::format("expected a range of {} bytes, found [{}]",
                                                   bytes, fmt::join(offsets, ", ")));
  }
  entry.begin = offsets[0];
  entry.end = offsets[1];
  return entry;
}

std::vector<StoredTensor> parse_header(const std::string& text, const std::string& file) {
  Document header;
  try {
    header = parse_json(text, file);
  } catch (const Error& error) {
    throw malformed(file, "invalid header: " + error.message());
  }
  std::vector<StoredTensor> entries;
  for (const auto& member : header.root.object) {
    if (member.first == kMetadataKey) {
      continue;
    }
    try {
      Reader reader = Reader(header).object(member.first);
      entries.push_back(read_header_entry(reader));
    } catch (const Error& error) {
      if (error.code() == ErrorCode::kBadFile) {
        throw;
      }
      throw malformed(file, fmt::format("header entry {}: {}", in_quotes(error.key().value_or("")),
                                        error.message()));
    }
  }
  return entries;
}

// The tensors must cover the payload without gaps or overlaps, in any order.
void check_coverage(std::vector<StoredTensor> entries, uint64_t payload_bytes,
                    const std::string& file) {
  std::ranges::sort(entries, {},
                    [](const StoredTensor& entry) { return std::pair(entry.begin, entry.end); });
  int64_t covered = 0;
  for (const StoredTensor& entry : entries) {
    if (entry.begin != covered) {
      throw malformed(file, fmt::format("expected tensor {} to start at byte {}, found {}",
                                        in_quotes(entry.name), covered, entry.begin));
    }
    covered = entry.end;
  }
  if (static_cast<uint64_t>(covered) != payload_bytes) {
    throw malformed(file,
                    fmt::format("expected {} bytes of tensors, found {}", covered, payload_bytes));
  }
}

// Copies `bytes` bytes from `offset` in the file to `destination`.
using ReadBytes = std::function<void(uint64_t offset, std::size_t bytes, void* destination)>;

std::vector<StoredTensor> read_header(uint64_t file_bytes, const ReadBytes& read,
                                      const std::string& file) {
  if (file_bytes < kLengthBytes) {
    throw malformed(file, fmt::format("expected at least 8 bytes, found {}", file_bytes));
  }
  uint64_t length = 0;
  read(0, kLengthBytes, &length);
  if (length > std::min(file_bytes - kLengthBytes, kMaxHeaderBytes)) {
    throw malformed(file, fmt::format("header of {} bytes in a file of {}", length, file_bytes));
  }
  std::string text(length, ' ');
  read(kLengthBytes, text.size(), text.data());
  std::vector<StoredTensor> entries = parse_header(text, file);
  const uint64_t payload = kLengthBytes + length;
  check_coverage(entries, file_bytes - payload, file);
  for (StoredTensor& entry : entries) {
    entry.begin += static_cast<int64_t>(payload);
    entry.end += static_cast<int64_t>(payload);
  }
  return entries;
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

at::ScalarType dtype_of(const TensorEntry& entry) { return safetensors_dtype(entry).second; }

int64_t stored_bytes(const TensorEntry& entry) {
  return c10::multiply_integers(entry.shape) *
         static_cast<int64_t>(c10::elementSize(dtype_of(entry)));
}

std::string safetensors_header(const std::vector<TensorEntry>& tensors,
                               const std::map<std::string, std::string>& metadata) {
  Value header = Value::map();
  if (!metadata.empty()) {
    Value& table = header.set(kMetadataKey, Value::map());
    for (const auto& [key, value] : metadata) {
      table.set(key, Value::of(value));
    }
  }
  int64_t offset = 0;
  for (const TensorEntry& item : tensors) {
    const int64_t bytes = stored_bytes(item);
    Value shape = Value::list();
    for (const int64_t size : item.shape) {
      shape.push(Value::of(size));
    }
    Value entry = Value::map();
    entry.set("dtype", Value::of(safetensors_dtype(item).first));
    entry.set("shape", std::move(shape));
    entry.set("data_offsets", Value::list({Value::of(offset), Value::of(offset + bytes)}));
    header.set(item.name, std::move(entry));
    offset += bytes;
  }
  std::string text = to_json(header, -1);
  // The payload starts at a multiple of 8 bytes, as readers that map the file expect.
  text.append((kLengthBytes - text.size() % kLengthBytes) % kLengthBytes, ' ');
  const auto length = static_cast<uint64_t>(text.size());
  return std::string(reinterpret_cast<const char*>(&length), kLengthBytes) + text;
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
      const at::Tensor tensor = item.tensor.cpu().contiguous();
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

void SafetensorsFile::read_bytes(uint64_t offset, std::size_t bytes, void* destination) {
  stream_.seekg(static_cast<std::streamoff>(offset));
  if (!stream_.read(static_cast<char*>(destination), static_cast<std::streamsize>(bytes))) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("cannot read {} bytes at offset {}", bytes, offset))
        .in_file(path_);
  }
}

}  // namespace millrace
