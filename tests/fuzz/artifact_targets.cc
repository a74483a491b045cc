// PipeDream's graph.txt and the JSON artifacts. What is accepted must survive being written and
// read again.
#include <cmath>

#include "millrace/base/document.h"
#include "millrace/core/checkpoint.h"
#include "millrace/core/cluster.h"
#include "millrace/core/pipedream_graph.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "tests/fuzz/round_trip.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

// The files of that name in the released run folders, without layout.
std::vector<std::string> released_files(const std::string& name) {
  std::vector<std::string> files = files_below("tests/released", "/" + name);
  for (std::string& file : files) {
    file = to_json(parse_json(file, name).root, -1);
  }
  std::erase_if(files, [](const std::string& file) { return file.size() > 4000; });
  return files;
}

void parse_graph_txt(const std::string& input) {
  check_round_trip(profile_from_pipedream_graph(input, "graph.txt", "model", 1), profile_from);
}

std::vector<std::string> graph_txt_seeds() {
  const auto node = [](const std::string& start, const std::string& size) {
    return start +
           " -- forward_compute_time=2.5, backward_compute_time=4, activation_size=" + size +
           ", parameter_size=16\n";
  };
  return {node("n1 -- Input0", "7") + node("n2 -- Conv2d(3, 8)", "[6; 3]") +
          node("n3 -- __getitem__(0)", "1") + node("n4 -- ReLU(inplace)", "8") +
          "\tn1 -- n2\n\tn2 -- n3\n\tn2 -- n4\n\tn1 -- n4\n"};
}

void parse_profile(const std::string& input) {
  const Profile profile = profile_from(parse_json(input, "profile.json"));
  check_round_trip(profile, profile_from);
  for (const LayerProfile& layer : with_samples(profile, 64).layers) {
    MILLRACE_CHECK(layer.output_bytes >= 0 && std::isfinite(layer.compute_s()));
  }
}

void parse_cluster(const std::string& input) {
  const Cluster cluster = cluster_from(parse_json(input, "cluster.json"));
  check_round_trip(cluster, cluster_from);
  if (const int last = cluster.num_devices() - 1; last > 0) {
    MILLRACE_CHECK(std::isfinite(cluster.all_reduce_s({0, last}, 1e9) / cluster.speed_of(last)));
  }
}

std::vector<std::string> cluster_seeds() {
  std::vector<std::string> seeds = released_files("cluster.json");
  seeds.emplace_back(R"({"device": {"relative_speed": [1, 2, 1, 0.5]},
    "level": [{"size": 2, "bandwidth_bytes_per_s": 1e9}, {"size": 2, "bandwidth_bytes_per_s": 1e8}],
    "link": [{"from": 0, "to": 3, "bandwidth_bytes_per_s": 1e6, "latency_s": 0.1}],
    "price": {"machine_devices": 2, "machine_per_hour": [3, 4.5],
              "spot": {"fraction": 0.3, "interruptions_per_hour": 0.1}}})");
  return seeds;
}

void parse_plan(const std::string& input) {
  const Plan plan = plan_from(parse_json(input, "plan.json"));
  check_round_trip(plan, plan_from);
  MILLRACE_CHECK(!describe(plan).empty());
  for (const MemoryUse& memory : plan.memory) {
    MILLRACE_CHECK(memory.total() >= 0);
  }
}

std::vector<std::string> plan_seeds() {
  std::vector<std::string> seeds = released_files("plan.json");
  Plan plan = plan_from(parse_json(seeds.front(), "plan.json"));
  const KernelTask task{TunedOperator::kMatmul, {8, 16, 32}};
  plan.kernels = KernelChoices{CpuKernels::kAuto, "avx2", {{task, KernelKnobs{8, 16, 32, 6}}}};
  seeds.push_back(to_json(to_value(plan), -1));
  return seeds;
}

void parse_manifest(const std::string& input) {
  check_round_trip(manifest_from(parse_json(input, "manifest.json")), manifest_from);
}

std::vector<std::string> manifest_seeds() {
  std::vector<std::string> seeds = released_files("manifest.json");
  CheckpointManifest manifest = manifest_from(parse_json(seeds.front(), "manifest.json"));
  manifest.version = 2;
  manifest.tensors = {{"w",
                       "a",
                       "float32",
                       {2, 3},
                       0,
                       {{"one", "w", {0, 0}, {2, 1}, 7}, {"two", "w", {0, 1}, {2, 2}, 8}}}};
  manifest.identity = {{{"train.lr", "0.1"}}, {"cat", "dog"}};
  manifest.aliases = {{"tied", "w"}};
  manifest.loss_scale = LossScale{1024, 3};
  manifest.stream_state = "state";
  manifest.replica_layout.set("rule", Value::of("slim"));
  manifest.replica_tensors = {{"r", "a", "int64", {}, 9}};
  seeds.push_back(to_json(to_value(manifest), -1));
  return seeds;
}

}  // namespace

std::vector<FuzzTarget> artifact_targets() {
  return {{"graph_txt", parse_graph_txt, graph_txt_seeds, {" -- ", "Linear(", "inplace=False"}},
          {"profile", parse_profile, [] { return released_files("profile.json"); }},
          {"cluster", parse_cluster, cluster_seeds},
          {"plan", parse_plan, plan_seeds, {R"("idle_ranks":[1],)"}},
          {"manifest", parse_manifest, manifest_seeds}};
}

}  // namespace millrace::testing
