// Converts between run.toml and RunConfig. load.h adds the checks against the registries.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"

namespace millrace {

// Where a run's model and data come from.
enum class WorkloadSource {
  kConfig,  // [model] and [data] are required
  kCaller,  // the caller may pass them, so the two tables are optional
};

// Checks keys, types, ranges and the batch arithmetic, and fills in defaults. Errors name the
// document's file and line.
RunConfig run_config_from(const Document& document,
                          WorkloadSource source = WorkloadSource::kConfig);
// Leaves out the open keys.
Value to_value(const RunConfig& config);

// ParallelConfig::free without the keys that were since changed in code.
std::vector<std::string> open_keys(const ParallelConfig& config);
// Whether planning chooses the workers and their layout: `auto_workers` is set, and every key but
// `threads`, `pin_threads` and `timeout_s` has its default.
bool has_open_layout(const ParallelConfig& config);
// The configuration with the defaults stated for `workers`, and for keys that only a lack of memory
// would change.
RunConfig with_stated_defaults(RunConfig config);

// Applies an override "a.b=c" to a parsed document. The value has TOML syntax; a bare word is a
// string. Errors name the override as file "--set a.b=c".
void apply_setting(Document& document, const std::string& setting);

}  // namespace millrace
