// Arguments that several classes of the extension module take.
#pragma once

#include <string>

#include "millrace/planning/config/load.h"

namespace millrace {

// Parses `json` and passes it to `read`. Errors name no file, because none exists.
auto read_json(const std::string& json, const auto& read) {
  try {
    return read(parse_json(json, "Trainer"));
  } catch (const Error& error) {
    if (error.file() != "Trainer") {
      throw;
    }
    throw Error(error.code(), error.message()).at_key(error.key().value_or(""));
  }
}

inline RunConfig config_from_json(const std::string& json) {
  return read_json(json, [](const Document& document) {
    return checked_document(document, WorkloadSource::kCaller);
  });
}

}  // namespace millrace
