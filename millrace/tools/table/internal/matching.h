// Finds the columns of the training file in another file.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <vector>

#include "millrace/tools/table/encoding.h"
#include "millrace/tools/table/table_reader.h"

namespace millrace::table::internal {

using Positions = std::vector<std::optional<std::size_t>>;

// For each column of the encoding, its position in the file. Throws if a feature is absent.
Positions match_columns(const TableReader& reader, const Encoding& encoding,
                        std::vector<std::string>& notes);

}  // namespace millrace::table::internal
