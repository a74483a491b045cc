// Quantization of a pipeline's boundary tensors to 4 bits, in 37 bytes for every 64 values.
//
// A group's largest value is sent apart, as bfloat16. The others are multiplied by fixed signs and
// a Hadamard matrix, which makes their magnitudes alike, and are then rounded to 16 even levels.
// The error is about a tenth of their norm. A group with a value that is not finite becomes NaNs.
// Encoding decoded values changes them again, so no collective may use it.
//
// Source: "TAH-Quant: Effective Activation Quantization in Pipeline Parallelism over Slow Network",
// arXiv 2506.01352, for its small groups and their rotation. The separate largest value is ours.
#pragma once

#include <memory>

#include "millrace/planning/collective/codec.h"

namespace millrace {

std::unique_ptr<Codec> make_quantize4();

}  // namespace millrace
