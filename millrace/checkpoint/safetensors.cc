#include "millrace/checkpoint/safetensors.h"

#include <ATen/ops/empty.h>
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

const char* safetensors_dtype(const NamedTensor& item) {
  for (const auto& [name, dtype] : kDtypes) {
    if (dtype == item.tensor.scalar_type()) {
      return name;
    }
  }
  throw Error(ErrorCode::kUnsupported,
              fmt::format("tensor {} has dtype {}, which cannot be saved as safetensors",
                          in_quotes(item.name), c10::toString(item.tensor.scalar_type())));
}

Error malformed(const std::string& file, const std::string& what) {
  return Error(ErrorCode::kBadFile, what + "; the file is damaged or is not a safetensors file")
      .in_file(file);
}

// One tensor of the header. `begin` and `end` count from the end of the header.
struct HeaderEntry {
  std::string name;
  at::ScalarType dtype = at::kFloat;
  std::vector<int64_t> shape;
  int64_t begin = 0;
  int64_t end = 0;
};

at::ScalarType read_dtype(Reader& reader) {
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

HeaderEntry read_header_entry(Reader& reader) {
  HeaderEntry entry{
      .name = reader.path(), .dtype = read_dtype(reader), .shape = reader.integers("shape")};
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

std::vector<HeaderEntry> parse_header(const std::string& text, const std::string& file) {
  Document header;
  try {
    header = parse_json(text, file);
  } catch (const Error& error) {
    throw malformed(file, "invalid header: " + error.message());
  }
  std::vector<HeaderEntry> entries;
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
void check_coverage(std::vector<HeaderEntry> entries, uint64_t payload_bytes,
                    const std::string& file) {
  std::ranges::sort(entries, {},
                    [](const HeaderEntry& entry) { return std::pair(entry.begin, entry.end); });
  int64_t covered = 0;
  for (const HeaderEntry& entry : entries) {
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

std::vector<NamedTensor> read_tensors(uint64_t file_bytes, const ReadBytes& read,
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
  const std::vector<HeaderEntry> entries = parse_header(text, file);
  const uint64_t payload = kLengthBytes + length;
  check_coverage(entries, file_bytes - payload, file);
  std::vector<NamedTensor> tensors;
  for (const HeaderEntry& entry : entries) {
    at::Tensor tensor = at::empty(entry.shape, entry.dtype);
    if (tensor.numel() > 0) {
      read(payload + static_cast<uint64_t>(entry.begin), tensor.nbytes(), tensor.data_ptr());
    }
    tensors.push_back({entry.name, "", std::move(tensor)});
  }
  return tensors;
}

}  // namespace

std::string encode_safetensors(const std::vector<NamedTensor>& tensors,
                               const std::map<std::string, std::string>& metadata) {
  Value header = Value::map();
  if (!metadata.empty()) {
    Value& table = header.set(kMetadataKey, Value::map());
    for (const auto& [key, value] : metadata) {
      table.set(key, Value::of(value));
    }
  }
  int64_t offset = 0;
  for (const NamedTensor& item : tensors) {
    const auto bytes = static_cast<int64_t>(item.tensor.nbytes());
    Value shape = Value::list();
    for (const int64_t size : item.tensor.sizes()) {
      shape.push(Value::of(size));
    }
    Value entry = Value::map();
    entry.set("dtype", Value::of(safetensors_dtype(item)));
    entry.set("shape", std::move(shape));
    entry.set("data_offsets", Value::list({Value::of(offset), Value::of(offset + bytes)}));
    header.set(item.name, std::move(entry));
    offset += bytes;
  }
  std::string text = to_json(header, -1);
  // The payload starts at a multiple of 8 bytes, as readers that map the file expect.
  text.append((kLengthBytes - text.size() % kLengthBytes) % kLengthBytes, ' ');
  const auto length = static_cast<uint64_t>(text.size());
  std::string content;
  content.reserve(kLengthBytes + text.size() + static_cast<std::size_t>(offset));
  content.append(reinterpret_cast<const char*>(&length), kLengthBytes);
  content += text;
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
  return read_tensors(content.size(), read, file);
}

std::vector<NamedTensor> read_safetensors(const std::string& path) {
  const auto unreadable = [&path](const std::string& why) {
    return Error(ErrorCode::kBadFile, why).in_file(path);
  };
  std::error_code failure;
  if (std::filesystem::is_directory(path, failure)) {
    throw unreadable("expected a safetensors file, found a directory");
  }
  const uint64_t file_bytes = std::filesystem::file_size(path, failure);
  if (failure) {
    throw unreadable(fmt::format("cannot open: {}; check the path", failure.message()));
  }
  std::ifstream stream(path, std::ios::binary);
  if (!stream) {
    throw unreadable("cannot open: " + std::generic_category().message(errno));
  }
  const auto read = [&](uint64_t offset, std::size_t bytes, void* destination) {
    stream.seekg(static_cast<std::streamoff>(offset));
    if (!stream.read(static_cast<char*>(destination), static_cast<std::streamsize>(bytes))) {
      throw unreadable(fmt::format("cannot read {} bytes at offset {}", bytes, offset));
    }
  };
  return read_tensors(file_bytes, read, path);
}

}  // namespace millrace
