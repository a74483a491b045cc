// Job files for Slurm and Kubernetes that run one command in several processes.
//
// Each word of the command reaches the program unchanged: no shell or scheduler expands it. Both
// functions throw Error(kInvalidArgument), naming the flag, for what the file cannot express.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace::cloud {

// Where a pod mounts the volume, and where its relative paths start.
inline constexpr const char* kWorkingDirectory = "/work";

struct Job {
  std::string name = "millrace";
  std::vector<std::string> command;
  int processes = 1;
  // Of each process.
  std::optional<int> cpus;
  std::optional<int> gpus;
  std::optional<int> memory_gib;

  std::optional<int> minutes;  // time limit
  std::optional<int> nodes;    // or pods; default: one per process
  int restarts = 3;            // Kubernetes only: after failures, not preemptions
  std::string image;           // Kubernetes only
  std::string volume_claim;    // Kubernetes only
};

// A script for sbatch. It draws a new secret whenever it runs.
std::string slurm_script(const Job& job);

// A List of a headless Service, the indexed Job whose pods it names, and a new Secret for them.
Value kubernetes_manifest(const Job& job);

}  // namespace millrace::cloud
