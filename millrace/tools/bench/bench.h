// What the parts of `millrace bench` share: runs of a configuration.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/median.h"
#include "millrace/core/report/output.h"
#include "millrace/core/report/progress.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/config/command_args.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::bench {

// `millrace bench` and `millrace compare`. Each returns an exit status.
int run_bench(const BenchArgs& args, Output& output);
int run_compare(const CompareArgs& args, Output& output);

// run.toml of a benchmark: synthetic data of Fashion-MNIST's shape, batch 128, SGD with momentum.
// `model` is "lenet", "mlp" (width 2048) or "resnet18".
RunConfig bench_config(const std::string& model);

// As one of two processes, see main.cc of `millrace`.
void bench_collectives(const BenchArgs& args, Output& output, Value& answer);
void bench_rules(const BenchArgs& args, Output& output, Value& answer);
void bench_rule_overhead(const BenchArgs& args, Output& output, Value& answer);
void bench_emulation(const BenchArgs& args, Output& output, Value& answer);
void bench_lstm(const BenchArgs& args, Output& output, Value& answer);

}  // namespace millrace::bench
