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
  std::optional<int> nodes;    // Slurm only; default: one per process
  std::string image;           // Kubernetes only
  std::string volume_claim;    // Kubernetes only
};

// A script for sbatch.
std::string slurm_script(const Job& job);

// A List of an indexed Job, with one pod per process, and the headless Service that names its pods.
Value kubernetes_manifest(const Job& job);

}  // namespace millrace::cloud
