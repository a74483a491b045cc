#include "millrace/methods/cloud/job_warnings.h"

#include <fmt/format.h>

#include <charconv>
#include <filesystem>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"

namespace millrace::cloud {
namespace {

int workers_per_process(const Job& job, const ParallelConfig& parallel) {
  return (parallel.workers + job.processes - 1) / job.processes;
}

// Empty if the GPUs match the run.
std::string gpu_warning(const Job& job, const RunConfig& config) {
  const std::string& device = config.train.device;
  const int gpus = job.gpus.value_or(0);
  if (!device.starts_with("cuda")) {
    return gpus == 0 ? ""
                     : fmt::format(
                           "the job requests GPUs, but train.device is {}; add `--set "
                           "train.device=cuda`, or remove --gpus",
                           in_quotes(device));
  }
  const int workers = workers_per_process(job, config.parallel);
  if (gpus == 0) {
    return fmt::format("train.device is {}, but the job requests no GPU; add `--gpus {}`",
                       in_quotes(device), workers);
  }
  if (const std::size_t colon = device.find(':'); colon != std::string::npos) {
    int index = 0;
    std::from_chars(device.data() + colon + 1, device.data() + device.size(), index);
    const bool shares_node = job.nodes.value_or(job.processes) < job.processes;
    if (index > 0 || gpus > 1 || shares_node) {
      return fmt::format(
          "each process gets {}, but all workers use {}; add `--set train.device=cuda`",
          counted(gpus, "GPU"), in_quotes(device));
    }
  }
  return gpus == workers ? ""
                         : fmt::format(
                               "each process gets {} for {}, and a worker uses one GPU; use "
                               "`--gpus {}`, or change -n",
                               counted(gpus, "GPU"), counted(workers, "worker"), workers);
}

void add_host_warnings(const Job& job, const RunConfig& config,
                       std::vector<std::string>& warnings) {
  constexpr double kBytesPerGib = 1 << 30;
  const ParallelConfig& parallel = config.parallel;
  const int cores = cores_per_process(job, parallel);
  if (job.cpus && *job.cpus < cores) {
    warnings.push_back(
        fmt::format("each process gets {0}, but its workers run {1} threads; use `--cpus {1}`",
                    counted(*job.cpus, "core"), cores));
  }
  const double bytes =
      static_cast<double>(parallel.memory_bytes.value_or(0)) * workers_per_process(job, parallel);
  if (job.memory_gib && config.train.device == "cpu" && bytes > *job.memory_gib * kBytesPerGib) {
    warnings.push_back(
        fmt::format("each process gets {} GiB, but parallel.memory_bytes allows its workers {}; "
                    "raise --memory-gib, or lower that key",
                    *job.memory_gib, format_bytes(bytes)));
  }
}

bool is_on_volume(const std::string& path) {
  const std::string full = (std::filesystem::path(kWorkingDirectory) / path).lexically_normal();
  return (full + "/").starts_with(std::string(kWorkingDirectory) + "/");
}

void add_volume_warnings(const RunConfig& config, const std::string& run_dir,
                         std::vector<std::string>& warnings) {
  if (!is_on_volume(run_dir)) {
    warnings.push_back(
        fmt::format("--run-dir {} is outside the volume at {}, so the checkpoints are lost with "
                    "the pod; use a path within it",
                    in_quotes(run_dir), kWorkingDirectory));
  }
  const Value* data = config.data.options.find("path");
  for (const std::string& path : {data == nullptr ? std::string() : data->string, config.model.path,
                                  config.train.init_weights, config.parallel.plan,
                                  config.parallel.cluster, config.parallel.schedule}) {
    if (!is_on_volume(path)) {
      warnings.push_back(fmt::format(
          "the run reads {}, which is outside the volume at {}; the image must contain it",
          in_quotes(path), kWorkingDirectory));
    }
  }
}

}  // namespace

int cores_per_process(const Job& job, const ParallelConfig& parallel) {
  return workers_per_process(job, parallel) * parallel.threads.value_or(1);
}

std::vector<std::string> job_warnings(const Job& job, const RunConfig& config,
                                      const std::string& run_dir, const std::string& backend) {
  std::vector<std::string> warnings;
  if (const std::string warning = gpu_warning(job, config); !warning.empty()) {
    warnings.push_back(warning);
  }
  add_host_warnings(job, config, warnings);
  if (backend == "nccl" && config.train.device == "cpu") {
    warnings.emplace_back(
        "--backend nccl needs GPUs, but train.device is `cpu`; use `--backend gloo`");
  }
  if (config.parallel.max_restarts > 0 && job.processes > 1 && job.volume_claim.empty()) {
    warnings.emplace_back(
        "parallel.max_restarts has no effect, because the scheduler starts the processes; remove "
        "it");
  }
  if (!job.volume_claim.empty()) {
    add_volume_warnings(config, run_dir, warnings);
    if (job.gpus && job.processes > 1 && !job.nodes) {
      warnings.emplace_back(
          "each process gets its own pod, and GPUs of different pods use neither NVLink nor shared "
          "memory; add `--nodes N` for one pod per node");
    }
  }
  return warnings;
}

}  // namespace millrace::cloud
