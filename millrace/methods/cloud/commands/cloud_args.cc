#include "millrace/methods/cloud/commands/cloud_args.h"

#include "millrace/cli/common/subcommands.h"

namespace millrace::cli {

extern const CommandEntry kCostCommand = {
    .name = "cost",
    .make_args = default_args<CostArgs>,
    .text = "Simulate the cost of a run, and find the cheapest plan that meets a deadline",
    .example =
        "millrace cost examples/profile.json --cluster examples/cloud.toml --steps 500000 --batch "
        "256 --deadline-hours 12",
    .summary = "simulate a run's cost and find the cheapest plan for a deadline",
    .section = "Rent machines"};

void CostArgs::add_flags(Subcommand& command) {
  command.positional("PROFILE", profile, "per-layer costs, from `millrace profile`")
      .required_text("--cluster", cluster, "FILE", "cluster file with a [price] table");
  command.count("--steps", steps, "steps of the whole run", false)
      .required()
      .number_between(1, 1e10);
  command.count("--batch", batch, "samples per step", false).required();
  command.text("--plan", plan, "FILE", "price this plan instead of comparing numbers of machines");
  command.text("--schedule", schedule, "NAME", "pipeline schedule of the compared plans")
      .excludes("--plan");
  command.text("-o,--output", output, "FILE", "write the cheapest plan to this file");
  command.number("--deadline-hours", deadline_hours, 1e-6, 1e6,
                 "time within which the run must finish; default: none");
  command
      .number("--startup-s", startup_s, 0, 1e6,
              "seconds from a start or an interruption to the next step")
      .show_default();
  command.number("--save-s", save_s, 0, 1e6, "seconds to save a checkpoint").show_default();
  add_optimizer_buffers(command, optimizer_buffers);
}

std::vector<OutputFile> CostArgs::list_files(InputFiles& inputs) const {
  inputs.run(profile).file(cluster).plan(plan).schedule(schedule);
  return {OutputFile{output}};
}

extern const CommandEntry kAutoscaleCommand = {
    .name = "autoscale",
    .make_args = default_args<AutoscaleArgs>,
    .text = "Simulate a threshold autoscaler that serves predictions",
    .example =
        "millrace autoscale --cluster examples/cloud.toml --service-s 0.1 --load 10,30,90,30,10",
    .summary = "simulate an autoscaler that serves predictions",
    .section = "Rent machines"};

void AutoscaleArgs::add_flags(Subcommand& command) {
  command.required_text("--cluster", cluster, "FILE", "cluster file with a [price] table")
      .count("--seed", seed, "seed of the arrival times");
  command
      .number("--service-s", service_s, 1e-9, 1e6,
              "seconds per request on one device, from `millrace predict --benchmark`")
      .required();
  command.number("--load", load, 0, 1e9, "requests per second in each period, such as 20,200,20")
      .required()
      .comma_separated();
  command.number("--period-s", period_s, 1e-3, 1e9, "length of a period").show_default();
  command.number("--interval-s", interval_s, 1e-3, 1e9, "time between the autoscaler's decisions")
      .show_default();
  command
      .number("--startup-s", startup_s, 0, 1e6, "time from renting a machine to its first request")
      .show_default();
  command.number("--up", up, 0.01, 1, "add machines above this utilization").show_default();
  command.number("--down", down, 0, 1, "release machines below this utilization").show_default();
}

extern const CommandEntry kJobCommand = {
    .name = "job",
    .make_args = default_args<JobArgs>,
    .text = "Write a Slurm or Kubernetes job file that trains a model",
    .example =
        "millrace job slurm examples/pipeline.toml --processes 2 --run-dir runs/job -o job.sh",
    .summary = "write a Slurm or Kubernetes job file",
    .section = "Rent machines"};

void JobArgs::add_flags(Subcommand& command) {
  command.positional("SCHEDULER", scheduler, "slurm or kubernetes")
      .one_of({"slurm", "kubernetes"})
      .positional("RUN", config, "run configuration (TOML file)")
      .texts("--set", set, "TABLE.KEY=VALUE", "override one configuration key; may be repeated")
      .count("-n,--workers", workers, "number of workers; overrides [parallel] workers")
      .text("--plan", plan, "FILE", "plan file; overrides [parallel] plan")
      .required_text("--run-dir", run_dir, "DIR",
                     "output directory, in which a restarted job resumes")
      .text("--backend", backend, "NAME", "gloo (the default) or nccl")
      .one_of({"gloo", "nccl"})
      .text("--program", program, "PATH", "the program that the job runs")
      .text("--name", job.name, "NAME", "name of the job")
      .count("--processes", job.processes, "number of processes")
      .count("--cpus", job.cpus, "cores per process; default: one per thread, and two per GPU")
      .count("--gpus", job.gpus, "GPUs per process; default: none")
      .count("--memory-gib", job.memory_gib, "memory per process; default: the scheduler's")
      .count("--minutes", job.minutes, "time limit; default: the scheduler's")
      .count("--nodes", job.nodes, "number of nodes or pods; default: one per process")
      .text("--image", job.image, "NAME", "for kubernetes: container image with Millrace")
      .text("--volume-claim", job.volume_claim, "NAME",
            "for kubernetes: shared volume that becomes the working directory")
      .text("-o,--output", output, "FILE", "write to this file instead of stdout");
}

std::vector<OutputFile> JobArgs::list_files(InputFiles& inputs) const {
  add_config(inputs, config, set).plan(plan).file(program);
  if (scheduler == "slurm") {
    return {OutputFile{output, "a shell script", {".sh", ".sbatch", ".slurm"}}};
  }
  return {OutputFile{output, "JSON", {".json", ".yaml", ".yml"}}};  // JSON is valid YAML
}

}  // namespace millrace::cli
