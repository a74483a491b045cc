// Decides which columns are the label, the ID and the features (docs/tables.md).
#pragma once

#include <string>
#include <vector>

#include "millrace/table/encoding.h"
#include "millrace/table/internal/survey.h"
#include "millrace/table/options.h"

namespace millrace::table::internal {

// The columns with their names and roles. A role that the table leaves open is a
// TableReader::doubt().
std::vector<Column> assign_roles(const TableReader& reader, const Survey& survey,
                                 const FitOptions& options, std::vector<std::string>& notes);

}  // namespace millrace::table::internal
