// Profiles the calls of a module, and plans them for this host's cores. Requests and plans cross as
// JSON, and nothing here holds the GIL.
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/api/prepare_calls.h"
#include "millrace/base/free_memory.h"
#include "millrace/planning/config/layout.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/runtime/call/profile.h"
#include "millrace/runtime/train/prepare/memory_limits.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"
#include "python/native/calls.h"

namespace millrace {
namespace {

// An optimizer's buffers, and its copies of the largest weight and of all weights.
using OptimizerNeeds = std::tuple<int, int, int>;
using Ties = std::vector<std::tuple<std::string, std::string, std::string, int64_t>>;

// A plan for this host's cores, with what it takes to predict its memory for another optimizer.
struct HostPlan {
  Plan plan;
  std::string note;
  Profile profile{};  // without layers if none was needed
  Cluster cluster{};
  int64_t batch = 1;
  PlanSimulation run{};

  // Returns the bytes of all ranks' tensors, and whether they fit.
  std::pair<int64_t, bool> memory(const OptimizerNeeds& optimizer) const {
    if (profile.layers.empty()) {
      return {0, true};
    }
    PlanSimulation with = run;
    with.overhead.resize(1);
    std::tie(with.optimizer_buffers, with.overhead[0].largest_weight_copies,
             with.overhead[0].weight_copies) = optimizer;
    const std::vector<MemoryUse> ranks =
        memory_by_rank(simulate_plan(plan, profile, cluster, batch, with));
    int64_t bytes = 0;
    for (const MemoryUse& rank : ranks) {
      bytes += rank.total();
    }
    return {bytes, !memory_shortage(ranks, cluster)};
  }
};

HostPlan plan_on_cores(const LayoutRequest& request, const ModelLimits& limits,
                       const std::string& train, const OptimizerNeeds& optimizer,
                       const CallGraphs& graphs, const py::dict& tensors, const Tensors& example) {
  HostPlan planned;
  std::tie(planned.plan, planned.note) = plan_calls(request, limits, [&](const auto& layout) {
    Value config;
    config.set("parallel", layout.parallel);
    config.set("train", parse_json(train, "train").root).set("batch", Value::of(layout.batch));
    const auto& [buffers, largest_copies, copies] = optimizer;
    ResolvedRun run = prepare_calls(
        config_from_json(to_json(config, -1)), model_of(graphs, tensors), batch_of(example),
        {.script_optimizer_buffers = buffers, .script_overhead = {0, largest_copies, copies}});
    planned.profile = std::move(run.profile);
    planned.cluster = std::move(run.cluster);
    planned.batch = layout.batch;
    planned.run = std::move(run.simulated_as);
    return std::move(run.plan);
  });
  return planned;
}

// Returns the profile as JSON.
std::string profile_graphs(const CallGraphs& graphs, const py::dict& tensors, const Batch& example,
                           int64_t samples, int threads, double flops_per_s,
                           const std::string& config) {
  const py::gil_scoped_release released;
  const RunConfig keys = config_from_json(config);
  Model model = model_of(graphs, tensors);
  model.kernels = keys.train.kernels;
  return to_json(to_value(profile_call(model, example, samples, threads, flops_per_s, keys.train)),
                 -1);
}

Ties ties_of_graphs(const CallGraphs& graphs, const py::dict& tensors) {
  Ties ties;
  for (const TiedWeight& tie : internal::tied_weights(model_of(graphs, tensors))) {
    ties.emplace_back(tie.owner, tie.name, tie.user, tie.bytes);
  }
  return ties;
}

// Returns a cluster file as JSON, and the bandwidth and latency between any two of its devices.
auto read_cluster(const std::string& path, int devices) {
  const Cluster cluster = cluster_from(read_document(path));
  std::vector<std::tuple<int, int, double, double>> links;
  for (int to = 0; cluster.num_devices() == devices && to < devices; ++to) {
    for (int from = 0; from < to; ++from) {
      links.emplace_back(from, to, cluster.bandwidth_between(from, to),
                         cluster.latency_between(from, to));
    }
  }
  return std::pair(to_json(to_value(cluster), -1), links);
}

}  // namespace

void bind_planning(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  py::class_<HostPlan>(module, "HostPlan")
      .def("document", [](const HostPlan& own) { return to_json(to_value(own.plan), -1); })
      .def_readonly("note", &HostPlan::note)
      .def("memory", &HostPlan::memory);
  module.def("plan_calls", &plan_on_cores, without_gil);
  module.def("profile_call", &profile_graphs);
  module.def("tied_weights", &ties_of_graphs);
  module.def("names_plan_file", [](const std::string& plan) {
    ParallelConfig keys;
    keys.plan = plan;
    return keys.plan_is_file();
  });
  module.def("read_plan", [](const std::string& path) {
    return to_json(to_value(plan_from(read_document(path))), -1);
  });
  module.def("read_cluster", &read_cluster);
  module.def("free_memory_bytes", &free_memory_bytes);
  module.def("process_memory", [] {
    const ProcessMemory memory = measure_process_memory();
    return std::pair(memory.anonymous_bytes, memory.library_bytes);
  });
}

}  // namespace millrace
