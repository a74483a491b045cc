// The header of a safetensors file: eight bytes of length, then JSON that says where each tensor
// is.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <vector>

namespace millrace {

inline constexpr std::size_t kSafetensorsLengthBytes = 8;
inline constexpr const char* kSafetensorsMetadataKey = "__metadata__";

struct SafetensorsEntry {
  std::string name;
  std::string dtype;  // BOOL, U8, I8, I16, I32, I64, F16, BF16, F32 or F64
  int64_t element_bytes = 0;
  std::vector<int64_t> shape;
  // In bytes from the start of the file.
  int64_t begin = 0;
  int64_t end = 0;
};

// Copies `bytes` bytes from `offset` in the file to `destination`.
using ReadBytes = std::function<void(uint64_t offset, std::size_t bytes, void* destination)>;

// F8_E4M3 tensors are the codes of quantized weights, which only a reader of their scales can use.
enum class Fp8Codes { kRejected, kAccepted };

// The tensors in the header's order. Throws Error(kBadFile) naming `file` and what is wrong: short,
// bad header, overlapping or uncovered bytes, unknown dtype, sizes that disagree.
std::vector<SafetensorsEntry> read_safetensors_header(uint64_t file_bytes, const ReadBytes& read,
                                                      const std::string& file,
                                                      Fp8Codes fp8 = Fp8Codes::kRejected);

}  // namespace millrace
