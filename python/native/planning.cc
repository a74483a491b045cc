// Profiles and plans the calls of a module: on this host's cores, or with placed weights. Both end
// in plan_run(). Requests and plans cross as JSON, and nothing here holds the GIL.
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/api/prepare_calls.h"
#include "millrace/base/free_memory.h"
#include "millrace/call/profile.h"
#include "millrace/config/layout.h"
#include "millrace/config/parse.h"
#include "millrace/planner/memory/fit.h"
#include "millrace/planner/placement/layer_placement.h"
#include "millrace/planner/placement/traffic.h"
#include "millrace/planner/plan_run.h"
#include "millrace/schedule/placed_schedules.h"
#include "millrace/train/prepare/memory_limits.h"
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

// Returns the profile as JSON, and the tied weights.
auto profile_graphs(const CallGraphs& graphs, const py::dict& tensors, const Batch& example,
                    int64_t samples, int threads, const std::string& config) {
  const py::gil_scoped_release released;
  const RunConfig keys = config_from_json(config);
  Model model = model_of(graphs, tensors);
  model.kernels = keys.train.kernels;
  Ties ties;
  for (const TiedWeight& tie : internal::tied_weights(model)) {
    ties.emplace_back(tie.owner, tie.name, tie.user, tie.bytes);
  }
  return std::pair(
      to_json(to_value(profile_call(model, example, samples, threads, keys.train)), -1), ties);
}

PlanLimits read_placed_limits(Reader& reader, const Ties& ties) {
  PlanLimits limits;
  limits.run.borrows_weights = true;
  limits.run.optimizer_buffers = static_cast<int>(reader.integer("optimizer_buffers"));
  for (const auto& tie : ties) {
    limits.run.ties.push_back(std::make_from_tuple<TiedWeight>(tie));
  }
  for (Reader& device : reader.objects("devices")) {
    const ProcessMemory process{device.integer("anonymous_bytes"), device.integer("library_bytes")};
    limits.devices.push_back({device.number("taken_bytes"), process, device.boolean("is_gpu")});
    limits.placement.can_stream.push_back(device.boolean("can_stream"));
    limits.run.overhead.push_back({process.total(),
                                   static_cast<int>(device.integer("largest_weight_copies")),
                                   static_cast<int>(device.integer("weight_copies"))});
  }
  limits.placement.first_layers = static_cast<int>(reader.integer("first_layers"));
  limits.placement.last_layers = static_cast<int>(reader.integer("last_layers"));
  limits.placement.orders_by_links = reader.boolean("orders_by_links");
  limits.is_memory_measured = reader.boolean("is_memory_measured");
  limits.keeps_layers_resident = reader.boolean("keeps_layers_resident");
  return limits;
}

// Plans a module's calls with placed weights. _remote/planning.py writes the request. Returns the
// plan as JSON, its step's seconds, the bytes that each rank sends, and an adaptive codec's ratios.
auto plan_with_placed_weights(const std::string& json, const Ties& ties, StageChanges changes) {
  const Document document = parse_json(json, "the placement");
  const auto part = [&document](const char* key) {
    return Document{key, *document.root.find(key)};
  };
  Reader reader(document);
  const Profile profile = with_samples(profile_from(part("profile")), reader.integer("batch"));
  const Cluster cluster = cluster_from(part("cluster"));
  const ParallelConfig keys = config_from_json(reader.text("config")).parallel;
  PlanLimits limits = read_placed_limits(reader, ties);
  limits.open_keys = open_keys(keys);
  limits.run.boundary_codec = boundary_codec_of(keys);
  limits.run.boundary_codec.name = reader.text("boundary_codec");
  limits.changes = changes;
  if (reader.has("stages")) {
    limits.stages = plan_from(part("stages"));
  }
  const Plan plan = plan_run(profile, cluster, keys, limits).plan;
  const Simulation simulation =
      simulate_plan(plan, profile, cluster, profile.samples_per_microbatch, limits.run);
  return std::tuple(to_json(to_value(plan), -1), simulation.step_s,
                    sent_bytes_by_rank(plan, profile, simulation.link_codecs),
                    limits.run.boundary_codec.is_adaptive()
                        ? link_ratios_by_layer(plan, simulation.link_codecs)
                        : std::vector<int64_t>());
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
  py::enum_<StageChanges>(module, "StageChanges")
      .value("NEVER", StageChanges::kKeys)
      .value("IF_SHORT", StageChanges::kIfShort)
      .value("IF_SHORT_OR_SLOW", StageChanges::kIfShortOrSlow);
  py::class_<HostPlan>(module, "HostPlan")
      .def("document", [](const HostPlan& own) { return to_json(to_value(own.plan), -1); })
      .def_readonly("note", &HostPlan::note)
      .def("memory", &HostPlan::memory);
  module.def("plan_calls", &plan_on_cores, without_gil);
  module.def("profile_call", &profile_graphs);
  module.def("plan_placed_calls", &plan_with_placed_weights, without_gil);
  module.def("placed_stages",
             [](const std::vector<std::string>& layers, const std::vector<int>& ranks, int workers,
                const std::vector<bool>& streamed, const std::string& schedule) {
               Plan plan = plan_with_ranks(layers, ranks, workers, streamed);
               plan.schedule = placed_variant(schedule);
               return to_json(to_value(plan), -1);
             });
  module.def("read_plan", [](const std::string& path) {
    ParallelConfig keys;
    keys.plan = path;
    if (!keys.plan_is_file()) {
      throw Error(ErrorCode::kInvalidArgument, "expected a plan file");
    }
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
