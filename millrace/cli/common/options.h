// The command line of both programs: one struct a subcommand, one parser. `millrace` parses, runs
// what needs no libtorch, and hands the rest, arguments unchanged, to `millrace-torch`, which
// parses the same way.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/launch/launch_options.h"
#include "millrace/planning/collective/boundary_codec.h"
#include "millrace/planning/config/command_args.h"

namespace millrace::cli {

struct ListArgs {
  std::string kind;  // empty: all kinds
};

struct MemoryArgs {
  double bytes = 0;  // per rank; 0: the cluster's
  int optimizer_buffers = 1;
};

struct PlanArgs {
  std::string profile;
  std::string cluster;
  std::string planner = "pipedream";
  int workers = 0;  // 0: all devices of the cluster
  std::optional<int> stages;
  std::vector<int> replicas;
  bool straight = false;
  // Empty: the planner's choice where it chooses; else pipedream, bsp and 1.
  std::string schedule;
  std::string rule;
  std::optional<int> microbatches;
  std::string shard;      // empty: the planner's choice where it chooses; else none
  std::string recompute;  // likewise
  std::optional<int64_t> batch;
  MemoryArgs memory;
  BoundaryCodec boundary_codec{};
  std::string output;  // -o plan.json
};

// What `schedule` and `simulate` take in place of a plan.
struct ScheduleSource {
  std::string plan;                 // positional, may be empty
  std::string name;                 // --name
  int ranks = 0;                    // --ranks
  int chunks = 0;                   // --chunks; 0: the schedule's own
  std::optional<int> microbatches;  // --microbatches: with a flush, of a step; without, minibatches
  std::string policy;               // --policy
  std::string file;                 // --file: a .sched file, or a schedule as JSON
};

struct ScheduleArgs {
  ScheduleSource source;
  std::string draw = "text";  // text, svg, html
  bool lowered = false;       // with sends, receives, versions, updates
  std::string slots = "1:2";  // F:B used for drawing
  std::string output;         // -o: what else would go to stdout
  // With --name auto, which searches for a schedule.
  std::string profile;
  std::string cluster;
  double memory_bytes = 0;  // 0: the cluster's
};

struct SimulateArgs {
  ScheduleSource source;
  std::string profile;
  std::string cluster;
  std::string slots;             // F:B
  std::optional<int64_t> batch;  // default: the profile's samples x microbatches
  std::string trace;             // --trace out.json
  std::string draw;              // svg, html: a picture, written to `output`
  std::string output;            // -o
  MemoryArgs memory;
  BoundaryCodec boundary_codec{};
  std::string collective{};  // empty: a ring at the cluster file's all-reduce bandwidth
  std::string codec = "none";
};

struct ReportArgs {
  std::string dir;
  std::string draw;  // svg, html: a picture of the lanes too
};

struct TrainArgs {
  RunArgs run;
  std::optional<int> workers;  // -n
  LaunchOptions launch;
  std::string plan;     // --plan plan.json
  std::string resume;   // a folder, or "auto"
  std::string run_dir;  // --run-dir; default runs/NAME, or runs/NAME-2 when it exists
  bool dry_run = false;
  std::string profile{};  // --profile profile.json
  bool verbose = false;
};

struct VerifyArgs {
  RunArgs run;
  std::string fault;  // --break
  int64_t steps = 8;
  LaunchOptions launch{};
  bool as_configured = false;  // use the configured dtype and codec
};

// Of `compare --until`.
struct UntilArgs {
  std::string target{};  // empty: compare step times instead
  std::vector<std::string> candidates{};
  int seeds = 3;
  std::vector<double> rates{};            // --lr
  std::optional<int64_t> eval_samples{};  // --eval-every
  std::optional<double> max_s{};
  std::string baseline{};
  std::string output = "comparison";
  bool resume = false;
  LaunchOptions launch{};
};

struct ProfileArgs {
  RunArgs run;
  std::string from;  // --from: a layer graph of PipeDream's profiler, in place of a run
  std::optional<int64_t> samples;  // default: one microbatch; with `from`, what it was profiled at
  std::string predict;             // --predict: a latency model, in place of measuring
  int observe = 0;                 // --observe: times of so many layers are measured to refine it
  std::string observe_run;         // --observe-run: a run's folder, whose stages refine it
  bool kernels = false;            // --kernels: primitives in place of layers
  std::string output = "profile.json";  // with `kernels`, by default kernels.json
};

struct EvalArgs {
  std::string dir;  // run folder or checkpoint
};

struct ExportArgs {
  std::string dir;              // run folder or checkpoint
  std::string output;           // empty: model.safetensors in `dir`
  int64_t max_shard_bytes = 0;  // 0: not given
};

struct PredictArgs {
  std::string encoding = "utf-8";  // of tables
  std::string dir;                 // run folder or checkpoint
  std::vector<std::string> files;
  std::string output;  // --out; empty: the outputs are not saved
  bool benchmark = false;
  std::vector<int> batches{1, 8, 64};  // of the benchmark
  int repeats = 100;                   // timed calls per batch size
};

struct DoctorArgs {
  bool measure = false;
  int workers = 2;
  std::string output = "cluster.toml";
  bool self_test = false;
  std::string device{};    // empty: cuda
  std::string check{};     // empty: all
  LaunchOptions launch{};  // with `hosts`: check those instead of this machine
};

struct ScriptArgs {
  LaunchOptions launch;
  bool is_module = false;  // -m
  std::string script;
  std::vector<std::string> arguments;  // the script's
  int max_restarts = 0;
  std::string report;
};

// A command that a method has added (cli/method_command.h), and its arguments.
struct CommandArgs;
struct MethodCommand;
struct MethodCall {
  const MethodCommand* command = nullptr;
  std::shared_ptr<const CommandArgs> args{};  // shared, so that Options can be copied
};

enum class Command {
  kNone,
  kList,
  kPlan,
  kSchedule,
  kSimulate,
  kReport,
  kTrain,
  kVerify,
  kCompare,
  kProfile,
  kEval,
  kDoctor,
  kBench,
  kExport,
  kPredict,
  kRun,
  kStatus,
  kOfMethod
};

struct Options {
  Command command = Command::kNone;
  // Every subcommand's --json: machine-readable output on stdout, human text on stderr.
  bool json = false;
  ListArgs list;
  PlanArgs plan;
  ScheduleArgs schedule;
  SimulateArgs simulate;
  ReportArgs report;
  TrainArgs train;
  VerifyArgs verify;
  CompareArgs compare;
  UntilArgs until;
  ProfileArgs profile;
  EvalArgs eval;
  DoctorArgs doctor;
  BenchArgs bench;
  ExportArgs export_weights;
  PredictArgs predict;
  ScriptArgs script;
  MethodCall method;
};

// Parses the command line. When help or the version was asked for, or the arguments are wrong,
// prints what is to be printed and returns the exit status (0 or 2) in `exit_status`; with --json a
// wrong argument is the JSON error. Every subcommand's --help ends with an example.
Options parse(int argc, char** argv, std::optional<int>& exit_status);

// Whether `millrace` hands these to the program that links libtorch.
bool needs_torch(const Options& options);

// --set, and what -n and --plan mean in its terms, in the order in which they apply.
std::vector<std::string> all_settings(const TrainArgs& args);

}  // namespace millrace::cli
