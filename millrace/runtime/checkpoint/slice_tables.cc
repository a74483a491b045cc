#include "millrace/runtime/checkpoint/slice_tables.h"

#include <ATen/ops/from_blob.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/runtime/checkpoint/part_files.h"
#include "millrace/runtime/checkpoint/safetensors.h"

namespace millrace {
namespace {

int64_t slice_table_width(const TensorEntry& whole) { return 2 + 2 * std::ssize(whole.shape); }

}  // namespace

void name_slice(TensorSlice& slice, const TensorEntry& whole, int process) {
  slice.file = part_file_name(process);
  slice.key = slice.shape == whole.shape
                  ? whole.name
                  : fmt::format("{}@{}", whole.name, fmt::join(slice.offsets, ","));
}

void move_slices_to_tables(CheckpointManifest& manifest, const std::string& path) {
  std::vector<TensorEntry*> entries;
  std::vector<TensorEntry> tables;
  std::size_t num_slices = 0;
  for (std::vector<TensorEntry>* list : {&manifest.tensors, &manifest.replica_tensors}) {
    for (TensorEntry& entry : *list) {
      entries.push_back(&entry);
      tables.push_back(
          {entry.name, "", "int64", {std::ssize(entry.slices), slice_table_width(entry)}});
      num_slices += entry.slices.size();
    }
  }
  if (num_slices <= kMostManifestSlices) {
    return;
  }
  SafetensorsWriter file(path, std::move(tables));
  for (TensorEntry* entry : entries) {
    std::vector<int64_t> rows;
    for (const TensorSlice& slice : std::exchange(entry->slices, {})) {
      const int64_t process = process_of_part_file(slice.file);
      manifest.num_parts = std::max(manifest.num_parts, process + 1);
      rows.push_back(process);
      rows.push_back(slice.crc32);
      rows.insert(rows.end(), slice.offsets.begin(), slice.offsets.end());
      rows.insert(rows.end(), slice.shape.begin(), slice.shape.end());
    }
    entry->crc32 =
        file.write(at::from_blob(rows.data(), {std::ssize(rows)}, at::TensorOptions(at::kLong)));
  }
  file.finish();
}

std::vector<TensorSlice> slices_in_table(const at::Tensor& table, TensorEntry whole,
                                         int64_t num_parts) {
  const int64_t width = slice_table_width(whole);
  if (table.scalar_type() != at::kLong || table.dim() != 2 || table.size(1) != width ||
      crc32_of(table.data_ptr(), table.nbytes()) != whole.crc32) {
    return {};
  }
  for (int64_t index = 0; index < table.size(0); ++index) {
    const int64_t* row = table.const_data_ptr<int64_t>() + index * width;
    const int64_t* shape = row + 2 + whole.shape.size();
    if (row[0] < 0 || row[0] >= num_parts) {
      return {};
    }
    TensorSlice& slice = whole.slices.emplace_back();
    slice.crc32 = static_cast<uint32_t>(row[1]);
    slice.offsets.assign(row + 2, shape);
    slice.shape.assign(shape, row + width);
    name_slice(slice, whole, static_cast<int>(row[0]));
  }
  if (!why_not_covered(whole).empty()) {
    return {};
  }
  return std::move(whole.slices);
}

}  // namespace millrace
