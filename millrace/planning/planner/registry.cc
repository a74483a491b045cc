// The table of planners and the checks around every one of them. builtin.def is
// read twice: to declare the functions, then to list them.
#include <fmt/format.h>

#include <algorithm>
#include <numeric>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/find_entry.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/planner/internal/requests.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/sim/link_codecs.h"

namespace millrace {

namespace builtin_planners {
#define PLANNER(name, symbol, ...) Plan symbol(const PlanRequest& request);
#include "millrace/planning/planner/builtin.def"
#undef PLANNER
}  // namespace builtin_planners

namespace {

Error invalid(std::string message) { return {ErrorCode::kInvalidArgument, std::move(message)}; }

void check_workers(const PlanRequest& request) {
  if (request.profile.layers.empty()) {
    throw invalid("expected a profile with at least one layer, found none");
  }
  if (request.profile.layers.size() > 1 && request.profile.edges.empty()) {
    throw invalid(fmt::format("expected edges among the profile's {} layers, found none",
                              request.profile.layers.size()));
  }
  if (request.workers < 1) {
    throw invalid(fmt::format("expected at least 1 worker, found workers = {}", request.workers));
  }
  if (request.workers > request.cluster.num_devices()) {
    throw invalid(
        fmt::format("{} workers need as many devices, but the "
                    "cluster has {}; use fewer workers or "
                    "another cluster file",
                    request.workers, request.cluster.num_devices()));
  }
}

void check_stages(int stages, const std::string& asked, const PlanRequest& request) {
  const int num_layers = static_cast<int>(request.profile.layers.size());
  if (stages < 1) {
    throw invalid(fmt::format("expected at least 1 stage, found {}", asked));
  }
  if (stages > num_layers) {
    throw invalid(
        fmt::format("{} asks for {} of a model of {}, and a stage needs a "
                    "layer; ask for at most {}",
                    asked, counted(stages, "stage"), counted(num_layers, "layer"),
                    counted(num_layers, "stage")));
  }
  if (stages > request.workers) {
    throw invalid(
        fmt::format("{} asks for {} on {}, and a stage needs a worker; ask "
                    "for at most {} or give more workers",
                    asked, counted(stages, "stage"), counted(request.workers, "worker"),
                    counted(request.workers, "stage")));
  }
}

void check_replicas(const PlanRequest& request) {
  const std::vector<int>& replicas = request.replicas;
  if (replicas.empty()) {
    return;
  }
  std::vector<std::string> numbers;
  for (int r : replicas) {
    numbers.push_back(fmt::format("{}", r));
  }
  const std::string asked = fmt::format("replicas = {}", join(numbers, ", "));
  if (*std::min_element(replicas.begin(), replicas.end()) < 1) {
    throw invalid(fmt::format("expected at least 1 replica of every stage, found {}", asked));
  }
  if (request.straight && *std::max_element(replicas.begin(), replicas.end()) > 1) {
    throw invalid(
        fmt::format("a straight pipeline has one worker per stage, found {}; remove either "
                    "straight or replicas",
                    asked));
  }
  int64_t needed = std::accumulate(replicas.begin(), replicas.end(), int64_t{0});
  if (replicas.size() > 1) {
    if (request.stages && *request.stages != static_cast<int>(replicas.size())) {
      throw invalid(fmt::format("{} names {}, but stages = {}; make them agree", asked,
                                counted(std::ssize(replicas), "stage"), *request.stages));
    }
    check_stages(static_cast<int>(replicas.size()), asked, request);
  } else if (request.stages) {
    needed *= *request.stages;
  }
  if (needed > request.workers) {
    throw invalid(
        fmt::format("{}{} needs {}, found workers = {}", asked,
                    request.stages ? fmt::format(" on {}", counted(*request.stages, "stage")) : "",
                    counted(needed, "worker"), request.workers));
  }
}

// The same question about `encoded`, a profile that already accounts for the boundary codec.
PlanRequest request_with_encoded(const PlanRequest& request, const Profile& encoded) {
  PlanRequest result = internal::with_inputs(request, encoded, request.cluster);
  result.run.boundary_codec = BoundaryCodec();
  return result;
}

}  // namespace

const std::vector<PlannerEntry>& planners() {
  static const std::vector<PlannerEntry> entries = {
#define PLANNER(name, symbol, text, source, ...) \
  {name, text, source, &builtin_planners::symbol, {__VA_ARGS__}},
#include "millrace/planning/planner/builtin.def"
#undef PLANNER
  };
  return entries;
}

PlannerTraits planner_traits(const std::string& plan) {
  const auto found = std::ranges::find(planners(), plan, &PlannerEntry::name);
  return found == planners().end() ? PlannerTraits() : found->traits;
}

const PlannerEntry& find_planner(const std::string& name) {
  return find_entry(planners(), name, "a planner");
}

void check_planner_limit(const std::string& planner, int workers) {
  const int limit = planner_traits(planner).max_workers;
  if (workers > limit) {
    throw invalid(fmt::format(
        "planner {} has a limit of {} workers, found {}; use fewer workers or a smaller cluster",
        planner, format_count(limit), format_count(workers)));
  }
}

Plan make_plan(const std::string& planner, const PlanRequest& request) {
  const PlannerEntry& entry = find_planner(planner);
  if (request.run.boundary_codec.compresses() && !entry.traits.simulates &&
      !entry.traits.chooses_split) {
    const Profile encoded = with_encoded_outputs(request.profile, request.run.boundary_codec);
    return make_plan(planner, request_with_encoded(request, encoded));
  }
  check_workers(request);
  check_planner_limit(planner, request.workers);
  if (request.stages) {
    check_stages(*request.stages, fmt::format("stages = {}", *request.stages), request);
  }
  check_replicas(request);

  const auto finish = [&request](const PlannerEntry& by, const PlanRequest& asked) {
    Plan plan = by.make(asked);
    plan.planner = by.name;
    internal::apply_request(request, plan);
    if (by.traits.places_ends) {  // the formula assumes one stage per rank
      plan.schedule = placed_variant(plan.schedule);
      return plan;
    }
    plan.minibatch_s = pipedream_minibatch_s(plan, request.profile, request.cluster);
    if (plan.objective_s == 0) {
      plan.objective_s = plan.minibatch_s;  // the planner minimised nothing else
    }
    return plan;
  };
  Plan plan = finish(entry, request);
  const PlanRequest unrestricted{request.profile, request.cluster, request.workers, {}, {}, false};
  plan.data_parallel_minibatch_s = finish(find_planner("data-parallel"), unrestricted).minibatch_s;
  plan.one_worker_minibatch_s = finish(find_planner("one"), unrestricted).minibatch_s;

  check_plan(plan, layer_names(request.profile), request.profile.edges);
  return plan;
}

Plan make_run_plan(const std::string& planner, const PlanRequest& request) {
  const char* substitute = find_planner(planner).traits.in_runs;
  if (substitute == nullptr) {
    return make_plan(planner, request);
  }
  Plan plan = make_plan(substitute, request);
  plan.planner = planner;
  if (const BoundaryCodec& codec = request.run.boundary_codec; codec.compresses()) {
    plan.minibatch_s =
        pipedream_minibatch_s(plan, with_encoded_outputs(request.profile, codec), request.cluster);
  }
  return plan;
}

}  // namespace millrace
