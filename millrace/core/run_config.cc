#include "millrace/core/run_config.h"

#include "millrace/base/paths.h"

namespace millrace {

bool ParallelConfig::plan_is_file() const {
  return has_suffix(plan, ".json") || has_suffix(plan, ".toml") ||
         plan.find('/') != std::string::npos;
}

}  // namespace millrace
