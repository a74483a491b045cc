// What measurements depend on, and where they are kept.
#pragma once

#include <string>

namespace millrace {

// Where measurements are cached: MILLRACE_CACHE, XDG_CACHE_HOME/millrace or ~/.cache/millrace;
// empty without any of them.
std::string default_cache_dir();

std::string processor_name();

// Whether MILLRACE_TEST_FIXED_COSTS is 1. Whatever is cached under it needs a key of its own.
bool uses_fixed_costs();

}  // namespace millrace
