// Decides which columns are the label, the ID and the features (docs/tables.md).
#pragma once

#include <string>
#include <vector>

#include "millrace/tools/table/encoding.h"
#include "millrace/tools/table/internal/survey.h"
#include "millrace/tools/table/options.h"

namespace millrace::table::internal {

// The columns with their names and roles. A role that the table leaves open is a
// TableReader::doubt().
std::vector<Column> assign_roles(const TableReader& reader, const Survey& survey,
                                 const FitOptions& options, std::vector<std::string>& notes);

}  // namespace millrace::table::internal
