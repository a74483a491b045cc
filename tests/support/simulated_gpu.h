// GPUs of tests/simulated_cuda, for C++ tests. ctest loads the simulator for the files that
// include this header. Tests of the order of streams need support/test_device.h instead.
#pragma once

#include <c10/core/Device.h>
#include <gtest/gtest.h>

#include <cstdint>
#include <cstdlib>
#include <fstream>
#include <map>
#include <sstream>
#include <string>
#include <vector>

#include "millrace/model/device.h"

namespace millrace::testing {

inline bool has_simulated_gpus() { return std::getenv("SIMULATED_CUDA_LOG") != nullptr; }
inline constexpr const char* kNoSimulatedGpus = "PyTorch has no CUDA build to simulate GPUs with";

inline at::Device simulated_gpu(int index = 0) { return compute_device("cuda", index); }

// What all GPUs have done. Views and allocations are no operators.
struct GpuEvents {
  int64_t to_device = 0;  // bytes
  int64_t to_host = 0;
  int64_t host_waits = 0;
  std::map<std::string, int64_t> calls;  // by name without the overload: "aten::mm"
  std::vector<std::string> operators;    // each call's name and tensors, as the log has them
};

// Returns the events since the last call.
inline GpuEvents take_gpu_events() {
  const char* path = std::getenv("SIMULATED_CUDA_LOG");
  GpuEvents events;
  std::ifstream log(path);
  for (std::string line; std::getline(log, line);) {
    std::string skipped;
    std::string kind;
    std::string detail;
    std::istringstream words(line);
    std::getline(words >> skipped >> skipped >> skipped >> kind >> std::ws, detail);
    if (kind == "upload") {
      events.to_device += std::stoll(detail);
    } else if (kind == "download") {
      events.to_host += std::stoll(detail);
    } else if (kind == "wait") {
      ++events.host_waits;
    } else if (kind == "operator") {
      ++events.calls[detail.substr(0, detail.find_first_of(". "))];
      events.operators.push_back(detail);
    }
  }
  const std::ofstream emptied(path);
  return events;
}

// Loads CUDA, which must happen before any test uses libtorch.
class SimulatorEnvironment : public ::testing::Environment {
  void SetUp() override {
    if (has_simulated_gpus()) {
      simulated_gpu();
    }
  }
};
inline const auto* const kSimulator = ::testing::AddGlobalTestEnvironment(new SimulatorEnvironment);

// A fixture that skips its tests without the simulator.
class OnSimulatedGpus : public ::testing::Test {
 protected:
  void SetUp() override {
    if (!has_simulated_gpus()) {
      GTEST_SKIP() << kNoSimulatedGpus;
    }
    take_gpu_events();
  }
};

}  // namespace millrace::testing
