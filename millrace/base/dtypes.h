// The dtypes that models, messages and files may hold. The Python package reads this table too.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <string_view>

namespace millrace {

struct DtypeEntry {
  int number;                    // of at::ScalarType, which code without libtorch cannot include
  std::string_view name;         // PyTorch's
  std::string_view safetensors;  // empty if that format cannot hold it
  int64_t bytes;                 // of an element
};

inline constexpr auto kDtypeTable = std::to_array<DtypeEntry>({
    {11, "bool", "BOOL", 1},
    {0, "uint8", "U8", 1},
    {27, "uint16", "U16", 2},
    {28, "uint32", "U32", 4},
    {29, "uint64", "U64", 8},
    {1, "int8", "I8", 1},
    {2, "int16", "I16", 2},
    {3, "int32", "I32", 4},
    {4, "int64", "I64", 8},
    {5, "float16", "F16", 2},
    {15, "bfloat16", "BF16", 2},
    {6, "float32", "F32", 4},
    {7, "float64", "F64", 8},
    {9, "complex64", "C64", 8},
    {10, "complex128", "", 16},
});

// The entry whose `column` equals `value`, or null.
template <typename Column, typename Wanted>
const DtypeEntry* find_dtype_entry(Column DtypeEntry::*column, const Wanted& value) {
  const auto found = std::ranges::find_if(
      kDtypeTable, [&](const DtypeEntry& entry) { return entry.*column == value; });
  return found == kDtypeTable.end() ? nullptr : &*found;
}

}  // namespace millrace
