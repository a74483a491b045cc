// millrace job: a Slurm or Kubernetes job file that runs `millrace train`.
#include <fmt/format.h>
#include <sys/stat.h>

#include <algorithm>

#include "millrace/base/file.h"
#include "millrace/base/shell.h"
#include "millrace/methods/cloud/commands/cloud_args.h"
#include "millrace/methods/cloud/job_files.h"
#include "millrace/methods/cloud/job_warnings.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/config/process_workers.h"

namespace millrace::cli {
namespace {

// A path that neither srun nor Millrace takes for an option, or for srun's separator of steps.
std::string path_operand(const std::string& path) {
  return path == ":" ? "./:" : path_argument(path);
}

std::vector<std::string> job_settings(const JobArgs& args) {
  TrainArgs train;
  train.run.set = args.set;
  train.workers = args.workers;
  train.plan = args.plan;
  return all_settings(train);
}

std::vector<std::string> job_command(const JobArgs& args) {
  std::vector<std::string> words = {path_operand(args.program), "train", path_operand(args.config),
                                    "--run-dir=" + args.run_dir, "--resume=auto"};
  for (const std::string& setting : job_settings(args)) {
    words.push_back("--set=" + setting);
  }
  if (!args.backend.empty()) {
    words.push_back("--backend=" + args.backend);
  }
  return words;
}

// A mistake in the configuration should not first show after the wait in a queue.
cloud::Job checked_job(const JobArgs& args, const ParallelConfig& parallel) {
  const int workers = parallel.workers;
  cloud::Job job = args.job;
  if (workers < job.processes) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("expected at least one worker for each of the {0} processes, found {1}; "
                    "add -n {0}, or use fewer --processes",
                    job.processes, workers));
  }
  if (!args.backend.empty() && job.processes == 1) {
    throw Error(ErrorCode::kInvalidArgument,
                "--backend needs more than one process; add --processes N");
  }
  if (args.program.empty()) {
    throw Error(ErrorCode::kInvalidArgument, "--program is empty; give a name or a path");
  }
  // A GPU's worker is served by a loader thread and by NCCL's proxy thread, which polls.
  job.cpus = job.cpus.value_or(cloud::cores_per_process(job, parallel) +
                               2 * std::min(job.gpus.value_or(0), workers));
  job.command = job_command(args);
  if (args.scheduler != "slurm" && parallel.max_restarts > 0 && job.processes > 1) {
    job.restarts = parallel.max_restarts;
    job.command.emplace_back("--set=parallel.max_restarts=0");  // Kubernetes makes them
  }
  return job;
}

}  // namespace

int run_job(const CommandArgs& parsed, Output& output) {
  const auto& args = dynamic_cast<const JobArgs&>(parsed);
  const RunConfig config =
      with_process_workers(read_run_config(args.config, job_settings(args)), args.job.processes);
  const cloud::Job job = checked_job(args, config.parallel);
  const bool slurm = args.scheduler == "slurm";
  const std::string text =
      slurm ? cloud::slurm_script(job) : to_json(cloud::kubernetes_manifest(job)) + "\n";
  Value document = Value::map();
  document.set("scheduler", Value::of(args.scheduler));
  document.set("text", Value::of(text));
  Value& warnings = document.set("warnings", Value::list());
  for (const std::string& warning : cloud::job_warnings(job, config, args.run_dir, args.backend)) {
    output.warning("warning: " + warning + "\n");
    warnings.push(Value::of(warning));
  }
  if (!args.output.empty()) {
    if (!slurm) {
      ::umask(S_IRWXG | S_IRWXO);  // the file holds the job's secret
    }
    write_file_atomically(args.output, text);
    document.set("path", Value::of(args.output));
    output.text(fmt::format("written to {}; next: {} {}\n", args.output,
                            slurm ? "sbatch" : "kubectl create -f",
                            shell_quoted(path_argument(args.output))));
  } else if (!output.json()) {
    output.answer(text);
  }
  output.document(document);
  return 0;
}

}  // namespace millrace::cli
