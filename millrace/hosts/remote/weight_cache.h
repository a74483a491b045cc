// WeightCache: frozen weights on a worker's disk, each in a file named by its checksum, so that a
// later run need not send them again. Several processes may share the folder, and several threads
// the object.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <filesystem>
#include <mutex>
#include <string>

namespace millrace::remote {

// No weight is cached that would leave the disk with less.
inline constexpr int64_t kSpareDiskBytes = int64_t{2} << 30U;

// The SHA-256 of a contiguous host tensor's bytes, in hexadecimal digits.
std::string checksum_of(const at::Tensor& tensor);
inline constexpr int64_t kChecksumDigits = 64;
bool is_checksum(const std::string& text);

class WeightCache {
 public:
  // `folder` is the cache folder, which this trims to its limit. An empty one caches nothing.
  explicit WeightCache(std::filesystem::path folder);

  // Maps the file as uint8. Writes into the result do not reach the file, and no process deletes
  // the file while it is mapped. Undefined unless it has `size` bytes and the checksum is right.
  at::Tensor open(const std::string& checksum, int64_t size) const;
  // Writes the file and maps it. It makes room by deleting the least recently used files of earlier
  // runs. Undefined if the disk would be nearly full, or the file cannot be written. Beyond the
  // cache's limit, only a weight that `is_required` gets a file, which ends with its mapping.
  at::Tensor add(const std::string& checksum, const at::Tensor& bytes, bool is_required = false);
  // Whether there is a file, which may be damaged.
  bool contains(const std::string& checksum) const;
  // Whether so many bytes can be added without deleting any.
  bool has_room(int64_t bytes);

 private:
  std::filesystem::path file_of(const std::string& checksum) const;
  bool make_room_on_disk(int64_t bytes);
  bool make_room_within_limit(int64_t bytes);
  void warn_if_memory_backed();
  void warn_if_disk_is_full();

  std::filesystem::path folder_;
  std::filesystem::file_time_type start_;
  int64_t limit_bytes_;
  std::mutex mutex_;           // guards the rest
  int64_t counted_bytes_ = 0;  // in the cache, at the last count
  int64_t added_bytes_ = 0;    // by this process since then
  bool has_added_ = false;
  bool has_lacked_room_ = false;
};

}  // namespace millrace::remote
