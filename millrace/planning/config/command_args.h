// Arguments that the command line parses and passes to the benchmarks in bench/.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace millrace {

struct RunArgs {                 // shared by train, verify, profile
  std::string config;            // run.toml
  std::vector<std::string> set;  // --set a.b=c
  bool fresh = false;            // measure again even when cached
};

struct CompareArgs {
  RunArgs run;
  std::string schedules;  // --schedules a,b; empty: all
  int64_t steps = 0;      // of each measurement; 0: as many as take about a second
  int repeats = 5;
};

struct BenchArgs {
  std::string what;                 // the benchmark's name
  std::string config;               // run.toml, for those that take one
  std::vector<std::string> set;     // settings over it, or the benchmark's own keys
  std::vector<std::string> rules;   // rules: "NAME" or "NAME:KEY=VALUE,..."; default all
  std::vector<std::string> models;  // rule-overhead, default lenet and mlp; latency, default none
  std::string engine = "gloo";      // collectives: what joins the two processes
  int layers = 1000;                // latency: how many to measure
  int64_t seed = 1;                 // latency: which ones are drawn
  std::string output = "latency";   // latency: the folder to write to
  std::string from;                 // latency: such a folder, whose measurements are taken
  int repeats = 5;
};

// A method adds a benchmark with BENCH("name", run, .field = value, ...) in its method.def. `run`
// is in millrace::bench, has the signature of those in bench/bench.h, and reads its options from
// --set.
struct BenchEntry {
  std::string_view name;
  std::string_view after = "lstm";  // its place in the list of names
  bool takes_run = false;           // it reads BenchArgs::config
  bool simulated = false;           // it measures nothing
  std::string_view own_keys{};      // for the help of --set
};

}  // namespace millrace
