// The safetensors file format: eight bytes of header length, a JSON header, raw little-endian
// tensors.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "millrace/checkpoint/named_tensor.h"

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

}  // namespace millrace
