// Arguments that several classes of the extension module take.
#pragma once

#include <string>
#include <tuple>

#include "millrace/config/load.h"
#include "millrace/core/world_place.h"

namespace millrace {

inline RunConfig config_from_json(const std::string& json) {
  try {
    return checked_document(parse_json(json, "Trainer"), WorkloadSource::kCaller);
  } catch (const Error& error) {
    if (error.file() != "Trainer") {
      throw;
    }
    throw Error(error.code(), error.message()).at_key(error.key().value_or(""));  // no file exists
  }
}

// Process, number of processes, the port of a store on this host, and the job's name.
using LocalPlace = std::tuple<int, int, int, std::string>;

inline WorldPlace world_place(const LocalPlace& place) {
  const auto& [process, num_processes, port, job] = place;
  return {.process = process,
          .num_processes = num_processes,
          .local_process = process,
          .engine = "gloo",
          .store_host = "127.0.0.1",
          .store_port = port,
          .store_served = true,
          .job_id = job,
          .started_by = "millrace"};
}

}  // namespace millrace
