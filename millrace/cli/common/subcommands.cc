#include "millrace/cli/common/subcommands.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/text.h"
#include "millrace/cli/method_command.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/core/report/curves.h"
#include "millrace/planning/config/command_hooks.h"

namespace millrace::cli {
namespace {

void add_source(Subcommand& command, ScheduleSource& source) {
  command.positional("PLAN", source.plan, "plan file; alternatively use --name or --file", false)
      .text("--name", source.name, "NAME", "schedule name (see `millrace list schedules`)")
      .text("--file", source.file, "FILE",
            "schedule file: the schedule language (.sched), or JSON from `schedule --json`")
      .count("--ranks", source.ranks, "with --name or a .sched file: number of ranks", false)
      .count("--chunks", source.chunks,
             "with --name or a .sched file: stages per rank; default: set by the schedule", false)
      .count("--microbatches", source.microbatches,
             "microbatches per step; for a schedule without a flush, minibatches before the "
             "pipeline drains")
      .text("--policy", source.policy, "NAME",
            "weight version policy; default: set by the schedule");
}

void add_boundary_codec(Subcommand& command, BoundaryCodec& codec) {
  command
      .text("--boundary-codec", codec.name, "NAME",
            "compress the messages between stages: a codec, quantize4, top-k or ada-top-k")
      .option("--boundary-ratio", &codec.ratio, "N",
              "compression ratio of top-k and ada-top-k (default: 4)");
}

void add_memory(Subcommand& command, MemoryArgs& memory) {
  command.bytes("--memory-bytes", memory.bytes,
                "memory limit per rank; default: from the cluster file");
  add_optimizer_buffers(command, memory.optimizer_buffers);
}

void add_predict_benchmark(Subcommand& command, PredictArgs& args) {
  command
      .flag("--benchmark", args.benchmark,
            "measure latency and throughput on the samples of one FILE instead")
      .excludes("--out")
      .count("--repeats", args.repeats, "with --benchmark: timed calls per batch size")
      .needs("--benchmark")
      .count("--batches", args.batches, "with --benchmark: batch sizes; default: 1,8,64")
      .comma_separated()
      .needs("--benchmark");
}

void add_until(Subcommand& command, UntilArgs& args) {
  command
      .text("--until", args.target, "METRIC=X",
            "instead, time candidates to a test accuracy or loss, such as accuracy=0.85; the "
            "options below need it")
      .excludes("--schedules")
      .excludes("--steps")
      .excludes("--repeats")
      .texts("--candidate", args.candidates, "NAME:KEY=VALUE,...",
             "a name and its configuration keys; may be repeated; default: RUN itself")
      .count("--seeds", args.seeds, "runs per candidate, with seeds from train.seed on")
      .number("--lr", args.rates, 1e-30, 1e30,
              "learning rates to try on each candidate's first seed, such as 0.03,0.01,0.1")
      .comma_separated()
      .count("--eval-every", args.eval_samples,
             "training samples between evaluations; default: an epoch")
      .number("--max-seconds", args.max_s, 1e-9, 1e9,
              "give a run up at the first evaluation after this much training")
      .text("--baseline", args.baseline, "FILE",
            "also show this curves.json, of an earlier comparison or another trainer")
      .text("-o,--output", args.output, "DIR", "folder for curves.json and curves.svg")
      .flag("--resume", args.resume, "reuse the finished runs in that folder");
  add_launch(command, args.launch);
}

void check_until(const Subcommand& command, const UntilArgs& args) {
  if (command.given("--until")) {
    parse_quality_target(args.target);
    if (!args.launch.backend.empty()) {
      check_engine(args.launch.backend);
    }
    return;
  }
  for (const char* flag :
       {"--candidate", "--seeds", "--lr", "--eval-every", "--max-seconds", "--baseline", "--output",
        "--resume", "--processes", "--backend", "--hosts", "--env"}) {
    if (command.given(flag)) {
      throw command.refusal(fmt::format("{} requires --until", flag));
    }
  }
}

void check_profile(const Subcommand& command, const ProfileArgs& args) {
  if (args.from.empty() && args.run.config.empty()) {
    throw command.refusal("RUN is missing; give RUN or --from FILE");
  }
  if (!args.from.empty() && !args.run.config.empty()) {
    throw command.refusal("RUN and --from exclude each other; give one");
  }
  if (!args.from.empty() && !args.predict.empty()) {
    throw command.refusal("--from and --predict exclude each other; give one");
  }
  if (args.predict.empty() && args.observe > 0) {
    throw command.refusal("--observe requires --predict");
  }
  if (args.predict.empty() && !args.observe_run.empty()) {
    throw command.refusal("--observe-run requires --predict");
  }
  if (!args.from.empty() && args.kernels) {
    throw command.refusal("--kernels measures a RUN and cannot be used with --from");
  }
  if (!args.predict.empty() && args.kernels) {
    throw command.refusal("--kernels and --predict exclude each other; give one");
  }
  if (!args.from.empty() && (!args.run.set.empty() || args.run.fresh)) {
    throw command.refusal("--set and --fresh require RUN and cannot be used with --from");
  }
}

// The help of the arguments of `bench` that name benchmarks.
struct BenchHelp {
  std::string what = "emulation, rules, rule-overhead, lstm";
  std::string run = "run configuration for rules, rule-overhead";
  std::string set;
};

BenchHelp bench_help() {
  std::vector<BenchEntry> entries = {
#define BENCH(title, run, ...) BenchEntry{.name = title, __VA_ARGS__},
#include "millrace/methods/registered.def"
#undef BENCH
  };
  std::ranges::stable_sort(entries, {}, &BenchEntry::takes_run);
  BenchHelp help;
  std::vector<std::string> with_run_keys = {"emulation", "rules", "rule-overhead"};
  std::string own_keys = "For lstm: a size or an optimization, such as lstm.hidden=512";
  for (const BenchEntry& entry : entries) {
    help.what += fmt::format(", {}{}", entry.name, entry.simulated ? " (simulated)" : "");
    if (entry.takes_run) {
      help.run += fmt::format(", {}", entry.name);
    }
    if (!entry.own_keys.empty()) {
      own_keys += fmt::format(". For {}: {}", entry.name, entry.own_keys);
    } else if (entry.takes_run) {
      with_run_keys.emplace_back(entry.name);
    }
  }
  help.what += " or collectives";
  help.run += " and emulation (which needs [emulate])";
  const std::string last = with_run_keys.back();
  with_run_keys.pop_back();
  help.set = fmt::format("for {} and {}: override one configuration key. {}",
                         join(with_run_keys, ", "), last, own_keys);
  return help;
}

}  // namespace

void add_run(Subcommand& command, RunArgs& run, bool required) {
  command.positional("RUN", run.config, "run configuration (TOML file)", required)
      .texts("--set", run.set, "TABLE.KEY=VALUE", "override one configuration key; may be repeated")
      .flag("--fresh", run.fresh, "ignore cached measurements and measure again");
}

void add_launch(Subcommand& command, LaunchOptions& launch) {
  command
      .count("--processes", launch.processes,
             "number of processes to divide the workers among; default: 1, or the world size set "
             "by torchrun, mpirun or Slurm")
      .text("--backend,--engine", launch.backend, "NAME",
            "communication backend: gloo, nccl or mpi; default: mpi under mpirun, nccl for "
            "training on GPUs, else gloo")
      .text("--hosts", launch.hosts, "FILE",
            "start the processes over ssh; one host per line, with slots=N for several processes")
      .texts("--env", launch.env, "NAME[=VALUE]",
             "with --hosts: pass an environment variable to every process; may be repeated");
}

void add_optimizer_buffers(Subcommand& command, int& buffers) {
  constexpr int kMaxBuffers = 8;
  command
      .option("--optimizer-buffers", &buffers, "N",
              "optimizer state per weight: 0 for plain SGD, 1 with momentum (default), 2 for Adam")
      .integer_between(0, kMaxBuffers);
}

Subcommands::Subcommands(CommandParser& parser, Options& options)
    : parser_(parser), options_(options) {
  add_list();
  add_plan();
  add_schedule_and_simulate();
  add_report();
  add_training();
  add_script();
  add_profile();
  add_saved_run_commands();
  add_doctor();
  add_bench();
  add_methods();
}

void Subcommands::check_and_complete(const Subcommand& command) {
  options_.command = ids_.at(&command);
  if (options_.command == Command::kOfMethod) {
    options_.method = calls_.at(&command);
    options_.method.args->check_flags(command);
  }
  if (options_.command == Command::kProfile) {
    check_profile(command, options_.profile);
    if (options_.profile.kernels && !command.given("--output")) {
      options_.profile.output = "kernels.json";
    }
  }
  if (options_.command == Command::kTrain && !options_.train.launch.backend.empty()) {
    check_engine(options_.train.launch.backend);
  }
  if (options_.command == Command::kVerify && !options_.verify.launch.backend.empty()) {
    check_engine(options_.verify.launch.backend);
  }
  if (options_.command == Command::kCompare) {
    check_until(command, options_.until);
  }
  if (verify_workers_) {
    options_.verify.run.set.push_back(fmt::format("parallel.workers={}", *verify_workers_));
  }
  if (options_.command == Command::kExport && command.given("FILE") && command.given("--out")) {
    throw command.refusal("FILE and --out both name the output file; give one");
  }
  if (options_.command == Command::kPredict && options_.predict.files.empty()) {
    throw command.refusal("FILE is missing");
  }
  if (options_.predict.benchmark && options_.predict.files.size() > 1) {
    throw command.refusal("--benchmark takes one FILE");
  }
}

Subcommand& Subcommands::add(Command id, const char* name, const char* text, const char* example) {
  Subcommand& command = parser_.add(name, text, example);
  ids_[&command] = id;
  return command;
}

void Subcommands::add_list() {
  add(Command::kList, "list",
      "List the available schedules, rules, planners, models and other components",
      "millrace list schedules")
      .positional(
          "KIND", options_.list.kind,
          "schedules, policies, rules, planners, models, datasets, optimizers, lr-schedules, "
          "collectives, codecs, engines (communication backends) or passes (graph rewrites); "
          "default: all. Or "
          "keys: the keys of run.toml. Or compatibility: the options that cannot be combined",
          false);
}

void Subcommands::add_plan() {
  PlanArgs& plan = options_.plan;
  Subcommand& plan_command =
      add(Command::kPlan, "plan",
          "Partition a model into stages and replicas, given a profile and a cluster",
          "millrace plan examples/profile.json --cluster examples/cluster.toml --straight -o "
          "plan.json");
  plan_command.positional("PROFILE", plan.profile, "per-layer costs, from `millrace profile`")
      .required_text("--cluster", plan.cluster, "FILE",
                     "cluster file (devices and links), from `millrace doctor --measure`")
      .text("--planner", plan.planner, "NAME", "planner to use (see `millrace list planners`)")
      .count("-n,--workers", plan.workers, "number of devices to use; default: all in the cluster",
             false)
      .count("--stages", plan.stages, "exact number of pipeline stages")
      .flag("--straight", plan.straight, "use one worker per stage (no replicas)")
      .text("--schedule", plan.schedule, "NAME",
            "pipeline schedule; default: the planner's choice, or pipedream")
      .text("--rule", plan.rule, "NAME",
            "rule that synchronizes replicas; default: the planner's choice, or bsp")
      .text("--shard", plan.shard, "NAME",
            "ZeRO sharding across replicas: none, zero-1, zero-2 or zero-3; default: the "
            "planner's choice, or none")
      .text("--recompute", plan.recompute, "NAME",
            "activation checkpointing: none, stage or layer; default: the planner's choice, or "
            "none")
      .count("--batch", plan.batch,
             "samples per minibatch; default: the profile's samples x microbatches")
      .count("--microbatches", plan.microbatches,
             "microbatches per minibatch, each of the profiled size; default: 1, which the "
             "planner may split further")
      .text("-o,--output", plan.output, "FILE", "write the plan to this file")
      .count("--replicas", plan.replicas,
             "replicas per stage: one number for all stages, or one for each, such as 2,1")
      .comma_separated();
  add_memory(plan_command, plan.memory);
  add_boundary_codec(plan_command, plan.boundary_codec);
}

void Subcommands::add_schedule_and_simulate() {
  ScheduleArgs& schedule = options_.schedule;
  Subcommand& schedule_command =
      add(Command::kSchedule, "schedule",
          "Validate a pipeline schedule and show each rank's order of actions",
          "millrace schedule --name 1f1b --ranks 4 --microbatches 8\n  millrace schedule --name "
          "auto --profile examples/profile.json --cluster examples/cluster.toml --ranks 2 "
          "--microbatches 8 -o my.sched");
  add_source(schedule_command, schedule.source);
  schedule_command.text("--draw", schedule.draw, "FORM", "timeline format: text, svg or html")
      .flag("--lowered", schedule.lowered,
            "show all actions, including sends, receives, weight versions and updates")
      .text("--slots", schedule.slots, "F:B",
            "durations of a forward and a backward pass in the timeline, in time slots")
      .text("-o,--output", schedule.output, "FILE", "write to this file instead of stdout")
      .text("--profile", schedule.profile, "FILE",
            "with --name auto (schedule search): per-layer costs")
      .text("--cluster", schedule.cluster, "FILE",
            "with --name auto: cluster file (devices and links)")
      .bytes("--memory", schedule.memory_bytes,
             "with --name auto: memory limit per rank; default: from the cluster file");

  SimulateArgs& simulate = options_.simulate;
  Subcommand& simulate_command =
      add(Command::kSimulate, "simulate", "Predict step time, bubble fraction and memory per rank",
          "millrace simulate plan.json --profile examples/profile.json --cluster "
          "examples/cluster.toml\n  millrace simulate --name gpipe --ranks 4 --microbatches 8 "
          "--slots 1:2");
  add_source(simulate_command, simulate.source);
  simulate_command
      .text("--profile", simulate.profile, "FILE", "per-layer costs, from `millrace profile`")
      .text("--cluster", simulate.cluster, "FILE", "cluster file (devices and links)")
      .text("--slots", simulate.slots, "F:B",
            "without a profile: time slots of a forward and a backward pass; default: 1:2")
      .count("--batch", simulate.batch,
             "samples per minibatch; default: the profile's samples x microbatches")
      .text("--trace", simulate.trace, "FILE", "write the simulated trace to this file")
      .text("--draw", simulate.draw, "FORM", "draw the timeline as svg or html")
      .text("-o,--output", simulate.output, "FILE", "output file for --draw");
  add_memory(simulate_command, simulate.memory);
  simulate_command
      .text("--collective", simulate.collective, "NAME",
            "time all-reduces with this collective, or auto, and one process per rank")
      .text("--codec", simulate.codec, "NAME", "compress the messages of all-reduces");
  add_boundary_codec(simulate_command, simulate.boundary_codec);
}

void Subcommands::add_report() {
  add(Command::kReport, "report", "Rebuild the HTML report of a run",
      "millrace report runs/fashion_mnist")
      .positional("DIR", options_.report.dir, "run directory")
      .text("--draw", options_.report.draw, "FORM",
            "svg or html: also write timeline.svg or timeline.html to the run directory");
}

void Subcommands::add_training() {
  TrainArgs& train = options_.train;
  Subcommand& train_command =
      add(Command::kTrain, "train",
          "Profile, plan and train a model, then compare measured and predicted performance",
          "millrace train examples/fashion_mnist.toml --set train.epochs=1\n  millrace train "
          "examples/fashion_mnist.toml -n 4 --processes 4 --backend gloo");
  add_run(train_command, train.run);
  train_command.count("-n,--workers", train.workers,
                      "number of workers; overrides [parallel] workers");
  add_launch(train_command, train.launch);
  train_command.text("--plan", train.plan, "FILE", "plan file; overrides [parallel] plan")
      .text("--resume", train.resume, "DIR|auto",
            "resume training from a run directory or checkpoint; auto: resume the run in "
            "--run-dir if it has a checkpoint, else start it")
      .text("--run-dir", train.run_dir, "DIR", "output directory; default: runs/NAME")
      .text("--profile", train.profile, "FILE",
            "plan with this profile, from `millrace profile`, instead of measuring one")
      .flag("--verbose", train.verbose,
            "also show the alternative plans, memory, timing tables and every evaluation")
      .flag("--dry-run", train.dry_run, "show the plan and its prediction without training");

  Subcommand& verify =
      add(Command::kVerify, "verify",
          "Compare loss, gradients and weights with a sequential reference implementation.\n"
          "By default, ranks run as threads of one process in float64, and codecs are ignored.\n"
          "Backward passes are checked by finite differences. It prints what it did not cover.",
          "millrace verify examples/pipeline.toml --steps 4");
  add_run(verify, options_.verify.run);
  verify
      .text("--break", options_.verify.fault, "WHAT",
            "inject a fault (stash or scale) to check that it is detected")
      .count("--steps", options_.verify.steps, "number of steps to compare")
      .flag("--as-configured", options_.verify.as_configured,
            "use the configured dtype and codec instead of float64 without a codec")
      .count("-n,--workers", verify_workers_, "number of workers; overrides [parallel] workers");
  add_launch(verify, options_.verify.launch);

  Subcommand& compare =
      add(Command::kCompare, "compare",
          "Compare the step times of pipeline schedules, or the times to reach an accuracy",
          "millrace compare examples/pipeline.toml --schedules 1f1b,zb-h1 "
          "--set parallel.microbatches=4\n  millrace compare examples/pipeline.toml "
          "--until accuracy=0.8 --eval-every 5120 --candidate 1f1b: "
          "--candidate 2bw:parallel.schedule=pipedream-2bw");
  add_run(compare, options_.compare.run);
  std::string compared = "schedules to compare";
  for (const CommandHooks& hooks : command_hooks()) {
    if (hooks.variants != nullptr) {
      compared += fmt::format(", or {}", hooks.variants_help);
    }
  }
  compare
      .text("--schedules", options_.compare.schedules, "A,B",
            compared + "; default: all in `millrace list schedules`")
      .count("--steps", options_.compare.steps,
             "steps per measurement; default: enough for about one second")
      .count("--repeats", options_.compare.repeats, "measurements per schedule, interleaved");
  add_until(compare, options_.until);
}

void Subcommands::add_script() {
  ScriptArgs& script = options_.script;
  add(Command::kRun, "run",
      "Run a Python script once, with workers that hold parts of its parallelized models.\n"
      "Under torchrun, srun or mpirun, process 0 runs the script and the others are its workers.",
      "millrace run --hosts hosts.txt tune.py --epochs 3\n  millrace run --processes 3 -m tune")
      .positional("SCRIPT", script.script, "Python file; all later arguments are passed to it")
      .flag("-m,--module", script.is_module, "SCRIPT names a module, as in `python -m`")
      .count("--processes", script.launch.processes,
             "number of processes, the script's included; default: one per slot of --hosts, or the "
             "world size set by torchrun, mpirun or Slurm")
      .text("--hosts", script.launch.hosts, "FILE",
            "start the workers over ssh; one host per line, optionally with slots=N, "
            "devices=cuda:0,cuda:1, program=PATH, cache=PATH or copy=no")
      .texts("--env", script.launch.env, "NAME[=VALUE]",
             "with --hosts: pass an environment variable to every worker; may be repeated")
      .option("--max-restarts", &script.max_restarts, "N",
              "if the script fails, run it again on the hosts that answer, at most N times")
      .at_least(0)
      .text("--report", script.report, "FILE", "keep the model's HTML report current in this file");
  add(Command::kStatus, "status",
      "Show this user's running scripts on this machine: their hosts, layers, memory, links and "
      "steps",
      "millrace status");
}

void Subcommands::add_profile() {
  Subcommand& profile =
      add(Command::kProfile, "profile", "Measure the time and memory of each layer of a model",
          "millrace profile examples/fashion_mnist.toml -o profile.json\n  "
          "millrace profile examples/fashion_mnist.toml --kernels\n  "
          "millrace profile --from vgg16.graph.txt --samples 64 -o vgg16.json");
  add_run(profile, options_.profile.run, false);
  profile
      .text("--from", options_.profile.from, "FILE",
            "import a layer graph from PipeDream's profiler instead of measuring")
      .text("--predict", options_.profile.predict, "FILE",
            "predict layer times with a model from `millrace bench latency`")
      .count("--observe", options_.profile.observe,
             "with --predict: number of layers to measure to calibrate the model for this machine",
             false)
      .text("--observe-run", options_.profile.observe_run, "DIR",
            "with --predict: calibrate the model with the stage times measured in this run")
      .count("--samples", options_.profile.samples,
             "batch size to profile; default: one microbatch, or 1 with --from")
      .flag("--kernels", options_.profile.kernels,
            "profile a step's kernels instead of layers and suggest fixes; writes kernels.json")
      .text("-o,--output", options_.profile.output, "FILE", "output file");
}

void Subcommands::add_saved_run_commands() {
  add(Command::kEval, "eval", "Evaluate a checkpoint on its whole test set",
      "millrace eval runs/fashion_mnist")
      .positional("DIR", options_.eval.dir, "run directory or checkpoint");

  ExportArgs& exported = options_.export_weights;
  add(Command::kExport, "export",
      "Write a checkpoint's weights as a PyTorch state dict in safetensors format",
      "millrace export runs/fashion_mnist --out model.safetensors")
      .positional("RUN", exported.dir, "run directory or checkpoint")
      .positional("FILE", exported.output, "the same as --out", false)
      .text("-o,--out,--output", exported.output, "FILE",
            "output file, or a folder for shards; default: RUN/model.safetensors")
      .count("--max-shard-bytes", exported.max_shard_bytes,
             "write shards of at most this size and an index, as Transformers does; default "
             "for a folder: 5 GB",
             false);

  PredictArgs& predict = options_.predict;
  Subcommand& predict_command =
      add(Command::kPredict, "predict", "Run a trained model on new files",
          "millrace predict runs/fashion_mnist shoe.png shirt.png\n  "
          "millrace predict runs/table new.csv --out answers.csv\n  "
          "millrace predict runs/fashion_mnist inputs.safetensors --out outputs.safetensors");
  predict_command.positional("RUN", predict.dir, "run directory or checkpoint")
      .text("-o,--out,--output", predict.output, "FILE",
            "write the answers to this .csv file, or all outputs to a safetensors file")
      .text("--encoding", predict.encoding, "NAME", "encoding of tables without a byte order mark")
      .option("FILE", &predict.files, "",
              "a .safetensors file with a batch of the model's inputs, or data like the "
              "run's: a PNG or JPEG image, a text, or rows of a CSV file");
  add_predict_benchmark(predict_command, predict);
}

void Subcommands::add_doctor() {
  add(Command::kDoctor, "doctor",
      "Show this machine's communication backends, threads, BLAS and datasets",
      "millrace doctor --measure -o cluster.toml")
      .flag("--measure", options_.doctor.measure,
            "also measure GEMM throughput, memory bandwidth and links, and write a cluster file")
      .count("-n,--workers", options_.doctor.workers, "number of workers to measure with")
      .text("-o,--output", options_.doctor.output, "FILE",
            "output file for --measure or --self-test")
      .flag(
          "--self-test", options_.doctor.self_test,
          "train small models on a GPU, compare them with the CPU and PyTorch, and write a report")
      .text("--device", options_.doctor.device, "NAME",
            "for --self-test: cuda (the default), cuda:N or cpu")
      .text("--check", options_.doctor.check, "NAME", "for --self-test: run only this check")
      .text("--hosts", options_.doctor.launch.hosts, "FILE",
            "instead, check ssh, versions, ports, memory and GPUs of the hosts in this file")
      .excludes("--measure")
      .excludes("--self-test")
      .excludes("--device")
      .excludes("--check")
      .texts("--env", options_.doctor.launch.env, "NAME[=VALUE]",
             "with --hosts: pass an environment variable to every worker; may be repeated")
      .needs("--hosts");
}

void Subcommands::add_bench() {
  const BenchHelp help = bench_help();
  add(Command::kBench, "bench", "Run a benchmark and report medians of alternating runs",
      "millrace bench rule-overhead --model mlp")
      .positional("WHAT", options_.bench.what, help.what)
      .positional("RUN", options_.bench.config, help.run, false)
      .texts("--set", options_.bench.set, "TABLE.KEY=VALUE", help.set)
      .texts("--rule", options_.bench.rules, "NAME[:KEY=VALUE,...]",
             "for rules and rule-overhead: a rule and its options (for rules, also lr); may be "
             "repeated; default: all")
      .texts("--model", options_.bench.models, "NAME",
             "for rule-overhead: model to run; may be repeated; default: lenet and mlp. For "
             "latency: model to "
             "partition by predicted times; default: none")
      .text("--backend,--engine", options_.bench.engine, "NAME",
            "for collectives: communication backend, gloo or mpi")
      .count("--layers", options_.bench.layers, "for latency: number of layers to measure")
      .count("--seed", options_.bench.seed, "for latency: seed for sampling the layers")
      .text("-o,--output", options_.bench.output, "FOLDER",
            "for latency: output directory for the measurements and model.json")
      .text("--from", options_.bench.from, "FOLDER",
            "for latency: train on the measurements in this directory")
      .count("--repeats", options_.bench.repeats, "runs per configuration");
}

void Subcommands::add_methods() {
  for (const MethodCommand& method : method_commands()) {
    const CommandEntry& entry = *method.entry;
    Subcommand& command = add(Command::kOfMethod, entry.name, entry.text, entry.example);
    const std::shared_ptr<CommandArgs> args = entry.make_args();
    args->add_flags(command);
    calls_[&command] = {&method, args};
  }
}

}  // namespace millrace::cli
