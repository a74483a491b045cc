// Finds a graph's tables by their file names. Errors are Error(kBadFile) and name the key to set.
#pragma once

#include <array>
#include <filesystem>
#include <optional>
#include <string>

#include "millrace/methods/gnn/internal/graph_tables.h"

namespace millrace::gnn::internal {

// The first of `stems` that exists with a usual ending.
std::optional<std::string> find_table(const std::filesystem::path& folder, table::Names stems);

GraphTables find_graph_tables(const GraphFiles& files);

// In the order of kNodeSets. All are absent if the data has no split.
using SetTables = std::array<std::optional<std::string>, kNodeSets.size()>;
SetTables find_set_tables(const GraphFiles& files);

}  // namespace millrace::gnn::internal
