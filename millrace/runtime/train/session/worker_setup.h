// What one rank's Worker is told about a session.
#pragma once

#include <vector>

#include "millrace/runtime/train/session/setup.h"
#include "millrace/runtime/worker/worker.h"

namespace millrace {

// What a SessionSetup does not say about a rank.
struct RankEnvironment {
  std::vector<int> process_of_rank{};  // of all ranks
  bool reduces_concurrently = true;    // whether the backend can run two all-reduces at once
  at::Device device = at::kCPU;
  const Emulation* emulation = nullptr;  // null: real devices
  bool recovers = false;
  double trace_origin_s = 0;
  std::string policy{};  // of the lowered schedule
};

// A pure function. The rank holds a stage, and `setup` outlives the result.
WorkerSetup worker_setup(const SessionSetup& setup, int rank, const RankEnvironment& environment);

}  // namespace millrace
