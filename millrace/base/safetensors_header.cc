#include "millrace/base/safetensors_header.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <utility>

#include "millrace/base/document.h"
#include "millrace/base/dtypes.h"
#include "millrace/base/file_format.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

static_assert(std::endian::native == std::endian::little, "safetensors payloads are little-endian");

constexpr uint64_t kMaxHeaderBytes = 100'000'000;  // the format's own limit

Error malformed(const std::string& file, const std::string& what) {
  return Error(ErrorCode::kBadFile, what + "; the file is damaged or is not a safetensors file")
      .in_file(file);
}

int64_t read_element_bytes(Reader& reader, Fp8Codes fp8) {
  const std::string found = reader.text("dtype");
  if (fp8 == Fp8Codes::kAccepted && (found == "F8_E4M3" || found == "F8_E8M0")) {
    return 1;
  }
  std::vector<std::string> names;
  for (const DtypeEntry& dtype : kDtypeTable) {
    if (dtype.safetensors.empty()) {
      continue;
    }
    if (found == dtype.safetensors) {
      return dtype.bytes;
    }
    names.emplace_back(dtype.safetensors);
  }
  throw Error(ErrorCode::kBadFile,
              fmt::format("tensor {} has dtype {}; supported: {}", in_quotes(reader.path()),
                          in_quotes(found), join(names, ", ")))
      .in_file(reader.file());
}

SafetensorsEntry read_header_entry(Reader& reader, Fp8Codes fp8) {
  SafetensorsEntry entry{.name = reader.path(),
                         .dtype = reader.text("dtype"),
                         .element_bytes = read_element_bytes(reader, fp8),
                         .shape = reader.integers("shape")};
  // Sizes of 0 count as 1 here, because the strides of an empty tensor must not overflow either.
  int64_t bytes = entry.element_bytes;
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

std::vector<SafetensorsEntry> parse_header(const std::string& text, const std::string& file,
                                           Fp8Codes fp8) {
  Document header;
  try {
    header = parse_json(text, file);
  } catch (const Error& error) {
    throw malformed(file, "invalid header: " + error.message());
  }
  std::vector<SafetensorsEntry> entries;
  for (const auto& member : header.root.object) {
    if (member.first == kSafetensorsMetadataKey) {
      continue;
    }
    try {
      Reader reader = Reader(header).object(member.first);
      entries.push_back(read_header_entry(reader, fp8));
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
void check_coverage(std::vector<SafetensorsEntry> entries, uint64_t payload_bytes,
                    const std::string& file) {
  std::ranges::sort(
      entries, {}, [](const SafetensorsEntry& entry) { return std::pair(entry.begin, entry.end); });
  int64_t covered = 0;
  for (const SafetensorsEntry& entry : entries) {
    if (entry.begin != covered) {
      throw malformed(file, fmt::format("expected tensor {} to start at byte {}, found {}",
                                        in_quotes(entry.name), covered, entry.begin));
    }
    covered = entry.end;
  }
  if (static_cast<uint64_t>(covered) != payload_bytes) {
    std::string what =
        fmt::format("expected {} bytes of tensors, found {}", covered, payload_bytes);
    const auto cut = std::ranges::find_if(entries, [&](const SafetensorsEntry& entry) {
      return std::cmp_greater(entry.end, payload_bytes);
    });
    if (cut != entries.end()) {
      what += fmt::format(", which end in tensor {}", in_quotes(cut->name));
    }
    throw malformed(file, what);
  }
}

}  // namespace

std::vector<SafetensorsEntry> read_safetensors_header(uint64_t file_bytes, const ReadBytes& read,
                                                      const std::string& file, Fp8Codes fp8) {
  if (file_bytes < kSafetensorsLengthBytes) {
    throw malformed(file, fmt::format("expected at least 8 bytes, found {}", file_bytes));
  }
  uint64_t length = 0;
  read(0, kSafetensorsLengthBytes, &length);
  if (length > std::min(file_bytes - kSafetensorsLengthBytes, kMaxHeaderBytes)) {
    std::string start(std::min<uint64_t>(file_bytes, kSignatureBytes), ' ');
    read(0, start.size(), start.data());
    if (const FileFormat* format = binary_format(start)) {
      throw Error(ErrorCode::kBadFile,
                  wrong_format_message(*format, WantedFormat::kSafetensors, file))
          .in_file(file);
    }
    throw malformed(file, fmt::format("header of {} bytes in a file of {}", length, file_bytes));
  }
  std::string text(length, ' ');
  read(kSafetensorsLengthBytes, text.size(), text.data());
  std::vector<SafetensorsEntry> entries = parse_header(text, file, fp8);
  const uint64_t payload = kSafetensorsLengthBytes + length;
  check_coverage(entries, file_bytes - payload, file);
  for (SafetensorsEntry& entry : entries) {
    entry.begin += static_cast<int64_t>(payload);
    entry.end += static_cast<int64_t>(payload);
  }
  return entries;
}

}  // namespace millrace
