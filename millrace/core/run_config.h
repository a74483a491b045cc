// RunConfig: run.toml as a value, with every default filled in. Read and checked by the light
// program before anything is launched, so that all ranks see one effective configuration.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/cpu_kernels.h"
#include "millrace/core/emulate_config.h"
#include "millrace/core/method_options.h"
#include "millrace/core/plan.h"
#include "millrace/core/precision.h"
#include "millrace/core/timeout.h"

namespace millrace {

struct ModelConfig {
  std::string name;
  Value options = Value::map();  // the model's own keys, e.g. depth, width
  std::string path{};            // a converted model's folder, in place of a name
  bool operator==(const ModelConfig&) const = default;
};

struct DataConfig {
  std::string name;
  Value options = Value::map();  // e.g. samples, path
  bool operator==(const DataConfig&) const = default;
};

struct ParallelConfig {
  int workers = 1;
  std::string plan = "pipedream";  // a planner's name, or a plan file when it ends in .json or
                                   // .toml or holds a '/'
  std::optional<int> stages;
  std::vector<int> replicas;  // empty: free; one number for every stage, or one a stage
  std::string cluster = "auto";
  std::string schedule = "1f1b";
  std::string policy;  // empty: the schedule's own
  MethodOptions policy_options;
  std::string rule = "bsp";
  // What sums gradients between processes: a name of `millrace list collectives`, or "auto", the
  // one that is fastest on the cluster for each size.
  std::string collective = "auto";
  // Who takes which samples: every replica its part of each step, or, with an exchange rule that
  // lets replicas run at paces of their own, the next part whoever asks first.
  std::string deal = "fixed";  // or "on-demand"
  // Which of a step's samples form a microbatch: consecutive ones, or "balanced" by their sizes.
  std::string assignment = "in-order";
  bool balances_samples() const { return assignment == "balanced"; }
  std::string codec = "none";           // of gradients between processes: `millrace list codecs`
  MethodOptions codec_options;          // also of `boundary_codec`
  std::string boundary_codec = "none";  // of activations and their gradients between stages
  std::optional<int64_t> boundary_ratio{};  // of top-k and ada-top-k
  int microbatches = 1;
  UpdateRule update = UpdateRule::kRound;  // of replicated stages without a flush
  std::optional<int> chunks;  // stages a rank (of each direction); unset: the schedule's own
  Recompute recompute = Recompute::kNothing;
  Shard shard = Shard::kNothing;
  std::string split = "none";      // or "tensor" or "sequence": layers are split over ranks
  std::optional<int> split_parts;  // so many ranks a replica; unset: all workers of a stage
  std::optional<int>
      microbatch_size;  // when set: batch = microbatch_size x microbatches x replicas
  double timeout_s = kDefaultTimeoutS;  // of every wait for another rank; see timeout()
  // Whether a run that finds its plan slower than another, by what its own steps took, goes over to
  // that one: "never", "once" (after its first steps), or "online" (again and again).
  std::string replan = "never";
  // Added to the time of everything that passes between processes, to try a slower network.
  double link_delay_s = 0;
  // How often the launcher starts the run again after a lost or frozen process.
  int max_restarts = 0;
  // A restart plans for the workers that are left, if they are at least so many. Unset: it keeps
  // the plan and replaces the lost process.
  std::optional<int> min_workers;
  // Steps between copies of each process's state in the memory of the next process (chain) and of
  // process 0 (global). 0: never. With either, survivors of a lost process regroup and continue.
  int64_t chain_replication_steps = 0;
  int64_t global_replication_steps = 0;
  bool replicates() const { return chain_replication_steps > 0 || global_replication_steps > 0; }
  // The memory that one rank may use. Unset: its share of its host's memory, or of its GPU's.
  std::optional<int64_t> memory_bytes;
  // Gradients are all-reduced in buckets of about this size during the backward pass. 0: once,
  // after it. Unset: whichever is faster.
  std::optional<int64_t> bucket_bytes;
  std::optional<int> threads{};  // intra-op threads of each rank; unset: its share of the cores
  bool pin_threads = true;       // where the run takes all cores
  bool auto_workers = false;     // workers = "auto"; see has_open_layout() in config/parse.h
  Value method_options = Value::map();  // methods' own keys of [parallel] (config/hooks.h)
  // The keys that the file leaves to planning: microbatches, recompute and shard, and schedule,
  // rule and split if the planner chooses them. Empty once there is a plan.
  std::vector<std::string> free;
  bool leaves(const std::string& key) const { return std::ranges::count(free, key) > 0; }
  bool states_default_timeout = false;  // `timeout_s` is set, to its default value
  bool encrypt = true;                  // tensors that pass between hosts
  // A timeout that the user has set is a fixed limit. The default follows progress.
  Timeout timeout() const {
    return {timeout_s, timeout_s == kDefaultTimeoutS && !states_default_timeout};
  }
  bool plan_is_file() const;
  bool operator==(const ParallelConfig&) const = default;
};

// The optimizer's keys for one group of parameters. Unset: those of [train].
struct OptimizerSettings {
  std::optional<double> lr{};
  std::optional<double> momentum{};
  std::optional<double> weight_decay{};
  std::optional<double> beta1{};
  std::optional<double> beta2{};
  std::optional<double> epsilon{};
  std::optional<double> alpha{};
  std::optional<bool> nesterov{};
  std::optional<bool> centered{};
  std::optional<bool> orthogonalize{};
  std::optional<bool> match_rms_adamw{};
  bool operator==(const OptimizerSettings&) const = default;
};

// One [[train.groups]] table. A parameter belongs to the first group that matches its name.
struct ParameterGroup {
  std::vector<std::string> parameters;  // names, in which * stands for any text
  OptimizerSettings settings;           // the learning rate schedule scales its `lr` like train.lr
  bool operator==(const ParameterGroup&) const = default;
};

struct TrainConfig {
  int64_t epochs = 1;
  std::optional<int64_t> max_steps;  // stop after so many updates, whatever the epochs
  int64_t batch = 128;               // global samples per step
  std::string optimizer = "sgd";
  // Keys of optimizers; unset: the optimizer's own default (millrace/core/optimizer_keys.h).
  std::optional<double> momentum;
  std::optional<double> weight_decay;
  std::optional<double> beta1;
  std::optional<double> beta2;
  std::optional<double> epsilon;
  std::optional<double> accumulate;  // a whole number
  std::optional<double> alpha;
  std::optional<bool> nesterov;
  std::optional<bool> centered;
  std::optional<bool> orthogonalize{};  // unset: hidden matrices
  std::optional<bool> match_rms_adamw{};
  std::vector<ParameterGroup> groups;
  std::string init_weights;  // a safetensors file; empty: the model's own initial values
  double lr = 0.05;
  // No keys: `batch` and `lr` are left to the model (train/step_rule.h).
  bool auto_batch = false;
  bool auto_lr = false;
  // Keys of learning rate schedules (millrace/core/lr_schedule.h); each is used by some only.
  std::string lr_schedule = "constant";
  int64_t warmup_steps = 0;
  // Whether replicas raise the rate: "none", or "replicas", by as many as there are, over the first
  // five epochs (millrace/core/lr_schedule.h).
  std::string lr_scaling = "none";
  // Of the plan's stage with the most; no key: filled in when the plan is known.
  int lr_replicas = 1;
  std::optional<int64_t> lr_step_epochs;
  std::vector<int64_t> lr_milestones;  // epochs, increasing
  double lr_decay = 0.1;
  double lr_power = 1.0;
  double lr_end = 0.0;
  std::optional<double> clip_norm;  // most that the norm of the mean gradient may be
  // When a training forward's statistics reach batch norm's running ones: with its microbatch, or
  // once a step, as those of all the step's samples (needs a flush).
  std::string batch_norm = "per_microbatch";  // or "deferred"
  // Who prepares the next microbatches' samples: a thread beside each rank, or the rank itself.
  std::string loading = "parallel";  // or "inline"
  std::string dtype = "float32";
  CpuKernels kernels = CpuKernels::kAuto;
  Precision precision = Precision::kFull;
  double loss_scale = 65536;        // the first one, under fp16
  int64_t loss_scale_steps = 2000;  // without an overflow, after which it doubles
  bool scales_loss() const { return precision == Precision::kFp16; }
  // Where ranks keep their state and compute: "cpu"; "cuda:N"; or "cuda", of which each rank of a
  // host takes the next.
  std::string device = "cpu";
  uint64_t seed = 1;
  int64_t eval_every_epochs = 1;        // 0: only at the end
  int64_t checkpoint_every_epochs = 1;  // 0: only at the end or when interrupted
  int64_t checkpoint_every_steps = 0;   // 0: never
  double checkpoint_every_s = 0;        // 0: never
  int64_t keep_checkpoints = 3;         // the newest so many stay; 0: all
  // After a loss or gradient that is NaN or infinite: "stop" the run, "skip" the update, or
  // "continue".
  std::string on_nonfinite = "stop";
  bool drop_last = false;  // leave out an epoch's last batch if it is not full
  // Methods' own tables [train.NAME], by name (config/hooks.h).
  Value method_options = Value::map();
  // Whether periodic checkpoints are written while training goes on, if a copy fits into memory.
  // Unset: only large ones.
  std::optional<bool> checkpoint_in_background{};
  bool operator==(const TrainConfig&) const = default;
};

struct RunConfig {
  std::string name;  // names the run folder; defaults to the file's stem
  ModelConfig model;
  DataConfig data;
  ParallelConfig parallel;
  TrainConfig train;
  std::optional<EmulateConfig> emulate;
  Value rule_options =
      Value::map();  // [rule]: keys of parallel.rule, see millrace/planning/rule/rule.h
  Value method_options = Value::map();  // methods' own top-level tables (config/hooks.h)
  // Whether the model is made from a profile, and so has no [model].
  bool emulates_model() const { return emulate && !emulate->profile.empty(); }
  bool operator==(const RunConfig&) const = default;
};

// batch = microbatch_size x microbatches x replicas, as text and as a check: refuses
// zero or negative numbers, more microbatch parts than samples, a set microbatch_size that does not
// divide; shows the equation and the nearest values that hold. `replicas` is the number of replicas
// of a stage.
void check_batch(int64_t batch, std::optional<int64_t> microbatch_size, int64_t microbatches,
                 int64_t replicas);
std::string batch_equation(int64_t batch, int64_t microbatches, int64_t replicas);

// Sizes of `parts` parts of `total` samples, larger first: 10 into 4 is 3, 3, 2, 2.
std::vector<int64_t> split_evenly(int64_t total, int64_t parts);

}  // namespace millrace
