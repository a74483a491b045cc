// Numeric options of a weight policy or a codec, by their key in [parallel]. Each method declares
// its own keys and defaults in its registry entry.
#pragma once

#include <map>
#include <string>

namespace millrace {

using MethodOptions = std::map<std::string, double>;

// `given`, plus the defaults of the keys that it lacks.
inline MethodOptions with_defaults(MethodOptions given, const MethodOptions& defaults) {
  given.insert(defaults.begin(), defaults.end());
  return given;
}

}  // namespace millrace
