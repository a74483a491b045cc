// WeightCache: frozen weights on a worker's disk, each in a file named by its checksum, so that a
// later run need not send them again. Several processes may share the folder.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <filesystem>
#include <string>

namespace millrace::remote {

// The SHA-256 of a contiguous host tensor's bytes, in hexadecimal digits.
std::string checksum_of(const at::Tensor& tensor);

class WeightCache {
 public:
  // Deletes the files that no run has used for 30 days. An empty `folder` caches nothing.
  explicit WeightCache(std::filesystem::path folder);

  // Maps the file as uint8. Writes into the result do not reach the file. Undefined unless the file
  // has `size` bytes and the checksum is right.
  at::Tensor open(const std::string& checksum, int64_t size) const;
  // Writes the file and maps it. It makes room by deleting the least recently used files of earlier
  // runs. Undefined if the disk would be nearly full, or the file cannot be written.
  at::Tensor add(const std::string& checksum, const at::Tensor& bytes) const;

 private:
  bool make_room(std::uintmax_t bytes) const;

  std::filesystem::path folder_;
  std::filesystem::file_time_type start_;
};

}  // namespace millrace::remote
