// split = "row": how runs with version 1 checkpoints read their CSV file and chose their test set.
// Their checkpoints fit only this result, so it must not change.
#pragma once

#include <cstdint>
#include <string_view>
#include <vector>

#include "millrace/tools/readers/internal/label_table.h"

namespace millrace::internal {

// Each line is split at its last comma, without decoding or quoting. Empty if those runs would have
// rejected the file.
std::vector<LabeledFile> parse_version_1_labels(std::string_view bytes,
                                                const LabelTableOptions& options);

// For each of `rows` rows (2 or more), whether it is a test sample. Neither set is empty.
std::vector<bool> test_rows(int64_t rows, double share, uint64_t seed);

}  // namespace millrace::internal
