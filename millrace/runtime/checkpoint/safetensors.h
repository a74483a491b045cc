// The safetensors file format: eight bytes of header length, a JSON header, raw little-endian
// tensors.
#pragma once

#include <fstream>
#include <map>
#include <string>
#include <vector>

#include "millrace/base/file_writer.h"
#include "millrace/core/checkpoint.h"
#include "millrace/runtime/checkpoint/named_tensor.h"

namespace millrace {

// The whole file as bytes, with the tensors in the given order. The dtypes are bool, uint8, int8,
// int16, int32, int64, float16, bfloat16, float32 and float64; another is Error(kUnsupported).
// Non-empty `metadata` becomes the header's `__metadata__`.
std::string encode_safetensors(const std::vector<NamedTensor>& tensors,
                               const std::map<std::string, std::string>& metadata = {});

// The tensors in the header's order, which may differ from that of their bytes. Throws
// Error(kBadFile) naming the file and what is wrong: short, bad header, overlapping or uncovered
// bytes, unknown dtype, sizes that disagree.
std::vector<NamedTensor> decode_safetensors(const std::string& content, const std::string& file);

// The same for a file of any size. Bytes are read directly into the tensors.
std::vector<NamedTensor> read_safetensors(const std::string& path);

// The bytes that precede these tensors' own, which follow in the same order.
std::string safetensors_header(const std::vector<TensorEntry>& tensors,
                               const std::map<std::string, std::string>& metadata = {});

// One tensor of a header. `begin` and `end` count bytes from the start of the file.
struct StoredTensor {
  std::string name;
  at::ScalarType dtype = at::kFloat;
  std::vector<int64_t> shape;
  int64_t begin = 0;
  int64_t end = 0;
};

// An open file from which single tensors are read. Errors are those of decode_safetensors.
class SafetensorsFile {
 public:
  explicit SafetensorsFile(std::string path);

  const std::string& path() const { return path_; }
  const std::vector<StoredTensor>& tensors() const { return tensors_; }
  const StoredTensor* find(const std::string& name) const;  // null if there is none
  at::Tensor read(const StoredTensor& stored);
  // `target` is contiguous, on the host, and of the stored size.
  void read_into(const StoredTensor& stored, const at::Tensor& target);

 private:
  void read_bytes(uint64_t offset, std::size_t bytes, void* destination);

  std::string path_;
  std::ifstream stream_;
  std::vector<StoredTensor> tensors_;
  std::map<std::string, std::size_t> index_;
};

using TensorChecksums = std::map<std::string, uint32_t>;  // CRC-32 by name

// Writes a new file tensor by tensor. Errors are those of FileWriter.
class SafetensorsWriter {
 public:
  SafetensorsWriter(const std::string& path, std::vector<TensorEntry> tensors);

  // The next tensor's elements, in any shape and on any device. Returns their checksum.
  uint32_t write(const at::Tensor& values);
  // After the last tensor. Flushes the file to disk.
  TensorChecksums finish();

 private:
  std::vector<TensorEntry> tensors_;
  FileWriter file_;
  TensorChecksums checksums_;
};

// Name, layer, dtype and shape; no checksum.
TensorEntry entry_of(const NamedTensor& item);
// Throws Error(kUnsupported) for a dtype that safetensors files cannot hold.
at::ScalarType dtype_of(const TensorEntry& entry);
int64_t stored_bytes(const TensorEntry& entry);

}  // namespace millrace
