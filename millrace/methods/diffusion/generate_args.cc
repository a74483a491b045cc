#include "millrace/methods/diffusion/generate_args.h"

#include <cstdlib>

#include "millrace/cli/common/subcommands.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/plan_launch.h"

namespace millrace::cli {

extern const CommandEntry kGenerateCommand = {
    .name = "generate",
    .make_args = default_args<GenerateArgs>,
    .text = "Sample images from a trained diffusion model",
    .example = "millrace generate runs/dit --workers 2 --patches 4 --out samples.png",
    .summary = "sample images from a trained diffusion model",
    .section = "Train and analyze",
    .after = "predict"};

void GenerateArgs::add_flags(Subcommand& command) {
  constexpr int kMaxGenerateThreads = 1024;
  command.positional("RUN", dir, "run directory or checkpoint")
      .text("--method", method, "NAME", "pipefusion, distrifusion or serial")
      .one_of({"pipefusion", "distrifusion", "serial"})
      .count("-n,--workers", workers,
             "number of ranks; default: 2 or one per process, and 1 for serial")
      .integer_between(1, kMaxGenerateThreads)
      .count("--patches", patches, "for pipefusion: patches per image; default: the workers")
      .count("--images", images, "number of images; their classes take turns")
      .count("--steps", steps, "denoising steps")
      .count("--warmup-steps", warmup_steps, "first steps without stale keys and values")
      .count("--seed", seed, "seed of the starting noise")
      .count("--threads", threads, "intra-op threads per rank")
      .integer_between(1, kMaxGenerateThreads)
      .count("--timeout-s", timeout_s, "longest wait for another rank, in seconds")
      .text("-o,--out,--output", output, "FILE",
            "PNG grid of the images; default: samples.png, or none with --tensors")
      .text("--tensors", tensors, "FILE",
            "safetensors file for the images, their noise and their labels");
  add_launch(command, launch);
}

void GenerateArgs::check_flags(const Subcommand& command) const {
  if (patches && method != "pipefusion") {
    throw command.refusal("--patches requires --method pipefusion");
  }
  if (method == "serial" && (num_workers() > 1 || launch.processes.value_or(1) > 1)) {
    throw command.refusal("--method serial runs on one worker; use --threads for more cores");
  }
  if (!launch.backend.empty()) {
    check_engine(launch.backend);
  }
}

std::optional<LaunchPlan> GenerateArgs::processes() const {
  return plan_launch(launch, num_workers(), std::getenv);
}

}  // namespace millrace::cli
