#include "millrace/tools/readers/internal/idx.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/gz_file.h"

namespace millrace::internal {
namespace {

constexpr uint32_t kImageMagic = 0x00000803;  // unsigned bytes, three dimensions
constexpr uint32_t kLabelMagic = 0x00000801;  // unsigned bytes, one dimension
constexpr uint32_t kMaxCount = 100'000'000;
constexpr uint32_t kMaxExtent = 65'536;

Error bad_file(const std::string& path, const std::string& message) {
  return std::move(Error(ErrorCode::kBadFile, message).in_file(path));
}

// Reads from memory what GzFile reads from disk.
struct MemoryFile {
  std::string_view rest;

  std::size_t read(void* out, std::size_t bytes) {
    const std::size_t count = rest.copy(static_cast<char*>(out), bytes);
    rest.remove_prefix(count);
    return count;
  }
  void check_complete() const {}
};

uint32_t big_endian(const uint8_t* bytes) {
  return static_cast<uint32_t>(bytes[0]) << 24 | static_cast<uint32_t>(bytes[1]) << 16 |
         static_cast<uint32_t>(bytes[2]) << 8 | static_cast<uint32_t>(bytes[3]);
}

// Reads the header: checks the magic number, returns the sizes.
template <typename File>
std::vector<int64_t> read_header(File& file, const std::string& path, uint32_t magic,
                                 const char* what) {
  const std::size_t dimensions = magic & 0xFF;
  uint8_t bytes[16];
  const std::size_t expected = 4 + 4 * dimensions;
  const std::size_t found = file.read(bytes, expected);
  if (found < expected) {
    throw bad_file(path, fmt::format("truncated: expected a header of {} bytes, found {} bytes",
                                     expected, found));
  }
  if (big_endian(bytes) != magic) {
    throw bad_file(path, fmt::format("not an IDX file of {}: expected magic number {:#010x}, "
                                     "found {:#010x}",
                                     what, magic, big_endian(bytes)));
  }
  std::vector<int64_t> sizes;
  for (std::size_t d = 0; d < dimensions; ++d) {
    const uint32_t size = big_endian(bytes + 4 + 4 * d);
    const uint32_t most = d == 0 ? kMaxCount : kMaxExtent;
    if (size < 1 || size > most) {
      throw bad_file(path, fmt::format("dimension {} of {}: expected 1 to {}, found {}", d + 1,
                                       dimensions, most, size));
    }
    sizes.push_back(size);
  }
  return sizes;
}

// Reads exactly the rest of the file. Grows as bytes arrive: a damaged header may promise anything.
template <typename File>
std::vector<uint8_t> read_rest(File& file, const std::string& path, uint64_t expected) {
  constexpr uint64_t kBlock = 1 << 20;
  std::vector<uint8_t> data;
  while (data.size() < expected) {
    const std::size_t old = data.size();
    const auto ask = static_cast<std::size_t>(std::min(kBlock, expected - old));
    data.resize(old + ask);
    const std::size_t got = file.read(data.data() + old, ask);
    if (got < ask) {
      throw bad_file(path, fmt::format("truncated: expected {} bytes after the header, found {}",
                                       expected, old + got));
    }
  }
  uint8_t extra = 0;
  if (file.read(&extra, 1) != 0) {
    throw bad_file(path, fmt::format("expected {} bytes after the header, found more", expected));
  }
  file.check_complete();
  return data;
}

template <typename File>
IdxImages images_from(File file, const std::string& path) {
  const std::vector<int64_t> sizes = read_header(file, path, kImageMagic, "images");
  IdxImages images{sizes[0], sizes[1], sizes[2], {}};
  // At most 1e8 * 2^32: fits 64 bits.
  images.pixels = read_rest(file, path, static_cast<uint64_t>(sizes[0] * sizes[1] * sizes[2]));
  return images;
}

template <typename File>
std::vector<uint8_t> labels_from(File file, const std::string& path) {
  const std::vector<int64_t> sizes = read_header(file, path, kLabelMagic, "labels");
  return read_rest(file, path, static_cast<uint64_t>(sizes[0]));
}

}  // namespace

IdxImages read_idx_images(const std::string& path) { return images_from(GzFile(path), path); }

std::vector<uint8_t> read_idx_labels(const std::string& path) {
  return labels_from(GzFile(path), path);
}

IdxImages parse_idx_images(std::string_view bytes, const std::string& file) {
  return images_from(MemoryFile{bytes}, file);
}

std::vector<uint8_t> parse_idx_labels(std::string_view bytes, const std::string& file) {
  return labels_from(MemoryFile{bytes}, file);
}

}  // namespace millrace::internal
