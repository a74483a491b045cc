// Arguments that several classes of the extension module take.
#pragma once

#include <string>
#include <tuple>

#include "millrace/core/world_place.h"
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

using LocalPlace = std::tuple<int, int, int, int, std::string, std::string, int, std::string>;

// Of a process that LocalProcesses has started, or of its owner.
inline WorldPlace world_place(const LocalPlace& place) {
  constexpr double kImportTimeoutS = 120;  // a new process imports PyTorch first
  const auto& [process, num_processes, port, listener_fd, secret, backend, restarts, cause] = place;
  return {.process = process,
          .num_processes = num_processes,
          .local_process = process,
          .engine = backend,
          .store_host = "127.0.0.1",
          .store_port = port,
          .job_id = "python",
          .started_by = "python",
          .attempt = {.launch_id = "", .restarts = restarts, .cause = cause},
          .secret = secret,
          .join_timeout_s = kImportTimeoutS,
          .listener_fd = listener_fd};
}

}  // namespace millrace
