// Plans the calls of a module with placed weights, in plan_run(). _remote/planning.py writes the
// requests. They and the answers cross as JSON, and nothing here holds the GIL.
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/base/value_list.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/planner/corrections.h"
#include "millrace/planning/planner/move_time.h"
#include "millrace/planning/planner/placement/candidate.h"
#include "millrace/planning/planner/placement/traffic.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/planning/planner/replan_policy.h"
#include "millrace/planning/sim/script_costs.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

using TieRows = std::vector<std::tuple<std::string, std::string, std::string, int64_t>>;

int small_integer(Reader& reader, const char* key) { return static_cast<int>(reader.integer(key)); }

ScriptCosts read_script_costs(Reader reader, const ParallelConfig& keys) {
  ScriptCosts costs{.call_s = reader.number("call_s"),
                    .call_s_per_worker = reader.number("call_s_per_worker"),
                    .step_s_per_handle_layer = reader.number("step_s_per_handle_layer"),
                    .update_factor = reader.number("update_factor"),
                    .calls = small_integer(reader, "calls"),
                    .sums_calls = reader.boolean("sums_calls"),
                    .may_overlap_calls = reader.boolean("may_overlap_calls"),
                    .delays = reader.boolean("delays"),
                    .output_bytes = reader.integer("output_bytes"),
                    .gradient_share = 1 / compression_ratio(*make_codec(keys))};
  costs.allows_rings = reader.boolean("has_wide_weights") && keys.codec == "none";
  costs.allows_slices = reader.boolean("allows_slices") && costs.allows_rings;
  for (Reader& input : reader.objects("inputs")) {
    costs.inputs.push_back(
        {input.number("bytes"), input.boolean("is_streamed"), input.integers("layers")});
  }
  for (Reader& machine : reader.objects("machines")) {
    costs.machines.push_back({machine.integers("ranks"), machine.number("share")});
  }
  return costs;
}

PlacementOptions read_placement_options(Reader reader) {
  static const std::map<std::string, TrainedWeights> kModes = {
      {"workers", TrainedWeights::kWorkers},
      {"script", TrainedWeights::kScript},
      {"few", TrainedWeights::kScriptIfFew},
      {"faster", TrainedWeights::kScriptIfFewOrFaster}};
  return {.first_layers = small_integer(reader, "first_layers"),
          .last_layers = small_integer(reader, "last_layers"),
          .orders_by_links = reader.boolean("orders_by_links"),
          .trained_weights = kModes.at(reader.text("trained_weights")),
          .may_split_backward = reader.boolean("may_split_backward"),
          .least_devices = small_integer(reader, "least_devices"),
          .most_devices = small_integer(reader, "most_devices"),
          .most_replicas = small_integer(reader, "most_replicas"),
          .needs_equal_replicas = reader.boolean("needs_equal_replicas")};
}

// One request, as it was read.
struct PlacedQuestion {
  PlacedQuestion(const std::string& json, const TieRows& ties) {
    const Document document = parse_json(json, "the placement");
    const auto part = [&document](const char* key) {
      return Document{key, *document.root.find(key)};
    };
    Reader reader(document);
    profile = with_samples(profile_from(part("profile")), reader.integer("batch"));
    cluster = cluster_from(part("cluster"));
    keys = config_from_json(reader.text("config")).parallel;
    limits.open_keys = open_keys(keys);
    limits.placement = read_placement_options(reader.object("placement"));
    limits.is_memory_measured = reader.boolean("is_memory_measured");
    limits.keeps_layers_resident = reader.boolean("keeps_layers_resident");
    if (reader.has("stages")) {
      limits.stages = plan_from(part("stages"));
    }
    if (reader.has("present")) {
      present = std::make_unique<const Plan>(plan_from(part("present")));
      limits.placement.present = present.get();
      limits.placement.horizon_steps = reader.number("horizon_steps");
    }
    PlanSimulation& run = limits.run;
    run.borrows_weights = true;
    run.optimizer_buffers = small_integer(reader, "optimizer_buffers");
    run.boundary_codec = boundary_codec_of(keys);
    run.boundary_codec.name = reader.text("boundary_codec");
    for (const auto& tie : ties) {
      run.ties.push_back(std::make_from_tuple<TiedWeight>(tie));
    }
    ScriptCosts script = read_script_costs(reader.object("script"), keys);
    for (Reader& device : reader.objects("devices")) {
      add_device(device);
      script.messages.push_back({device.number("message_s"), device.number("byte_s")});
    }
    run.script = std::make_shared<const ScriptCosts>(std::move(script));
  }

  void add_device(Reader& device) {
    const ProcessMemory process{device.integer("anonymous_bytes"), device.integer("library_bytes")};
    limits.devices.push_back({device.number("taken_bytes"), process, device.boolean("is_gpu")});
    limits.placement.can_stream.push_back(device.boolean("can_stream"));
    limits.run.node_of_rank.push_back(small_integer(device, "process"));
    limits.run.overhead.push_back({process.total(), small_integer(device, "largest_weight_copies"),
                                   small_integer(device, "weight_copies")});
  }

  // Returns the plan with its prediction: the seconds of a step and the script's part of them,
  // those of moving the weights there, each rank's computing in a call and its bytes in a step, and
  // an adaptive codec's ratios.
  std::string answer(Plan plan) const {
    const Simulation simulation =
        simulate_plan(plan, profile, cluster, profile.samples_per_microbatch, limits.run);
    plan.memory = memory_by_rank(simulation);
    std::vector<double> sent;
    std::vector<double> busy_s;
    for (const RankSimulation& rank : simulation.ranks) {
      sent.push_back(rank.sent_bytes);
      busy_s.push_back(rank.busy_s);
    }
    Value found;
    found.set("plan", to_value(plan));
    found.set("step_s", Value::of(simulation.step_s));
    found.set("script_s", Value::of(simulation.script_s));
    found.set("move_s",
              Value::of(present ? move_s(*present, plan, profile, cluster, limits.run) : 0.0));
    found.set("busy_s", value_list(busy_s));
    found.set("sent_bytes", value_list(sent));
    found.set("link_ratios", value_list(limits.run.boundary_codec.is_adaptive()
                                            ? link_ratios_by_layer(plan, simulation.link_codecs)
                                            : std::vector<int64_t>()));
    return to_json(found, -1);
  }

  Profile profile;
  Cluster cluster;
  ParallelConfig keys;
  std::unique_ptr<const Plan> present;
  PlanLimits limits;
};

std::string plan_placed_calls(const std::string& json, const TieRows& ties, StageChanges changes) {
  PlacedQuestion question(json, ties);
  question.limits.changes = changes;
  return question.answer(
      plan_run(question.profile, question.cluster, question.keys, question.limits).plan);
}

// Predicts the request's stages, which are a whole plan.
std::string predict_placed_calls(const std::string& json, const TieRows& ties) {
  const PlacedQuestion question(json, ties);
  return question.answer(question.limits.stages.value_or(Plan()));
}

std::optional<double> predict_one_device(const std::string& json, const TieRows& ties) {
  const PlacedQuestion question(json, ties);
  return step_on_one_device_s(question.profile, question.cluster, question.keys, question.limits);
}

std::string placed_stages(const std::vector<std::string>& layers, const RankGroups& groups,
                          int workers, const std::vector<bool>& streamed,
                          const std::string& schedule) {
  Plan plan = plan_with_groups(layers, groups, workers, streamed);
  plan.schedule = schedule_for_stages(plan, schedule);
  return to_json(to_value(plan), -1);
}

// Returns the factor on each device's link, and the added latency. `trace` has the transfers.
std::pair<std::vector<double>, double> corrected_links(const std::string& cluster,
                                                       std::vector<double> factors,
                                                       double latency_s, const std::string& trace) {
  LinkCorrections found = link_corrections(
      cluster_from(parse_json(cluster, "the hosts")), {std::move(factors), latency_s},
      trace_from(parse_json(trace, "the transfers")).transfers);
  return {std::move(found.factors), found.extra_latency_s};
}

Plan plan_in(const std::string& json) { return plan_from(parse_json(json, "a plan")); }

// Plans cross as JSON. A change is one with its step and its cost.
void bind_replan_policy(py::module_& module) {
  using Changes = std::vector<std::tuple<std::string, double, double, bool>>;
  using Times = std::vector<double>;
  module.def("replan_horizon", [](int64_t steps_run) { return replan_horizon(steps_run); });
  py::class_<ReplanPolicy>(module, "ReplanPolicy")
      .def(py::init([](std::vector<int64_t> intervals, int64_t confirming_steps) {
        return ReplanPolicy(
            {.intervals = std::move(intervals), .confirming_steps = confirming_steps});
      }))
      .def_property_readonly("interval", &ReplanPolicy::interval)
      .def_property_readonly("step_before_slowdown", &ReplanPolicy::step_before_slowdown)
      .def_property_readonly("is_confirming", &ReplanPolicy::is_confirming)
      .def_property_readonly("has_proposal", &ReplanPolicy::has_proposal)
      .def("begin_layout", &ReplanPolicy::begin_layout)
      .def("forget", &ReplanPolicy::forget)
      .def("next_interval", &ReplanPolicy::next_interval)
      .def("notice_slowdown", &ReplanPolicy::notice_slowdown)
      .def("note_search", &ReplanPolicy::note_search)
      .def("note_reload", &ReplanPolicy::note_reload)
      .def("note_steps",
           [](ReplanPolicy& policy, const std::string& plan, double measured_s, bool has_slowed) {
             policy.note_steps(plan_in(plan), measured_s, has_slowed);
           })
      .def("wants_search",
           [](ReplanPolicy& policy, const std::string& plan, const Times& before,
              const Times& after) { return policy.wants_search(plan_in(plan), before, after); })
      .def("plans_to_retry",
           [](const ReplanPolicy& policy, const std::string& plan) {
             return to_json(value_list(policy.plans_to_retry(plan_in(plan)),
                                       [](const Plan& each) { return to_value(each); }),
                            -1);
           })
      .def("choose", [](ReplanPolicy& policy, const std::string& present, double present_s,
                        const Changes& given, int64_t horizon_steps) {
        std::vector<PlanChange> changes;
        for (const auto& [plan, step_s, move_s, reloads] : given) {
          changes.push_back({plan_in(plan), step_s, move_s, reloads});
        }
        return policy.choose(plan_in(present), present_s, changes, horizon_steps);
      });
}

}  // namespace

void bind_placement(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  py::enum_<StageChanges>(module, "StageChanges")
      .value("NEVER", StageChanges::kKeys)
      .value("IF_SHORT", StageChanges::kIfShort)
      .value("IF_SHORT_OR_SLOW", StageChanges::kIfShortOrSlow);
  module.def("plan_placed_calls", &plan_placed_calls, without_gil);
  module.def("predict_placed_calls", &predict_placed_calls, without_gil);
  module.def("predict_one_device", &predict_one_device, without_gil);
  module.def("speed_corrections", &speed_corrections);
  module.def("link_corrections", &corrected_links, without_gil);
  bind_replan_policy(module);
  module.def("placed_stages", &placed_stages);
}

}  // namespace millrace
