// ZeRO on a thousand processes makes a million slices, too many for a manifest that every process
// parses. Each tensor then has a *slice table* under its name in a file of their own: an int64
// matrix with the row [process, checksum, offsets..., shape...] per slice.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <string>
#include <vector>

#include "millrace/core/checkpoint.h"

namespace millrace {

inline constexpr const char* kSliceTablesFile = "slices.safetensors";
inline constexpr std::size_t kMostManifestSlices = 4096;

// Sets the file and key under which `process` stores a slice. A key is unique in the checkpoint.
void name_slice(TensorSlice& slice, const TensorEntry& whole, int process);

// If the manifest has more than kMostManifestSlices, moves them all into tables at `path`.
void move_slices_to_tables(CheckpointManifest& manifest, const std::string& path);

// `table` is contiguous. Empty if it is not the tensor's, or does not cover it exactly.
std::vector<TensorSlice> slices_in_table(const at::Tensor& table, TensorEntry whole,
                                         int64_t num_parts);

}  // namespace millrace
