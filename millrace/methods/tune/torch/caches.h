// Opens this processor's caches of tuned schedules and of generated code.
#pragma once

#include <functional>
#include <string>

#include "millrace/methods/tune/cache.h"
#include "millrace/methods/tune/code_cache.h"

namespace millrace {

// `cache_dir` is not empty.
tune::TuningCache tuning_cache(const std::string& cache_dir,
                               std::function<void(const std::string&)> warn);
tune::CodeCache code_cache(const std::string& cache_dir);

}  // namespace millrace
