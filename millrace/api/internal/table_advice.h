// Notes on defaults that were chosen for images, and with which a table is not learned.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/core/run_config.h"

namespace millrace::internal {

// Empty unless `mlp` is trained on a table. `rows` counts the training rows.
std::vector<std::string> table_advice(const RunConfig& config, int64_t rows);

}  // namespace millrace::internal
