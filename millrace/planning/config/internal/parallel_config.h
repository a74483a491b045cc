// The [parallel] table of run.toml. Private to config; parse.cc reads and writes it as part of the
// whole. The source also defines the functions of parse.h about the keys that are left open.
#pragma once

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"

namespace millrace::internal {

// Reads every key of the table and finishes it.
ParallelConfig parallel_from(Reader& reader);
// For a file that has no such table.
ParallelConfig parallel_without_table();

// Leaves out the open keys.
Value to_value(const ParallelConfig& parallel);

}  // namespace millrace::internal
