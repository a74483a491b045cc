// Loads run.toml and checks everything that can be checked without libtorch.
#pragma once

#include <string>
#include <vector>

#include "millrace/planning/config/parse.h"

namespace millrace {

// Reads the file, applies the overrides ("train.lr=0.1"), and checks keys, ranges, method names and
// their options, the constraint table, and the plan and cluster files that it names. Every error
// names file, line and key.
RunConfig read_run_config(const std::string& file, const std::vector<std::string>& settings,
                          WorkloadSource source = WorkloadSource::kConfig);

// The same checks and defaults for a parsed TOML or JSON document.
RunConfig checked_document(const Document& document, WorkloadSource source);

// The same checks and defaults for a configuration that was built or changed in code.
RunConfig checked_config(const RunConfig& config, WorkloadSource source);

}  // namespace millrace
