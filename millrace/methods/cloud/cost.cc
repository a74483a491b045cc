#include "millrace/methods/cloud/cost.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/median.h"
#include "millrace/methods/cloud/interruptions.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace::cloud {
namespace {

constexpr double kMaxInterruptions = 1e5;        // of one run
constexpr double kSimulatedInterruptions = 4e6;  // of all runs of one offer
constexpr double kMaxSimulatedRuns = 2000;

// Nothing if interruptions keep the run from finishing.
std::optional<Offer> priced_offer(Offer offer, const RunLength& length, double per_hour,
                                  double interruptions_per_hour) {
  const InterruptedRun run{.steps = length.steps,
                           .step_s = offer.step_s,
                           .save_s = length.save_s,
                           .startup_s = length.startup_s,
                           .interruptions_per_s = interruptions_per_hour / kSecondsPerHour};
  const int64_t interval = interruptions_per_hour > 0 ? best_interval(run) : run.steps;
  offer.checkpoint_steps = interval < run.steps ? interval : 0;
  offer.expected_s = expected_s(run, interval);
  offer.interruptions = offer.expected_s * run.interruptions_per_s;
  if (offer.interruptions > kMaxInterruptions) {
    return std::nullopt;
  }
  const double runs =
      std::min(kMaxSimulatedRuns, kSimulatedInterruptions / (1 + offer.interruptions));
  offer.p95_s = quantile(simulate_runs(run, interval, static_cast<int>(runs)), 0.95);
  offer.cost = per_hour * offer.expected_s / kSecondsPerHour;
  return offer;
}

// 1, 2, 3, 4, 6, 8, 12, ... and `most`.
std::vector<int> machine_counts(int most) {
  std::vector<int> counts;
  for (int count = 1; count < most;) {
    counts.push_back(count);
    count += std::max(1, static_cast<int>(std::bit_floor(static_cast<unsigned>(count))) / 2);
  }
  counts.push_back(most);
  return counts;
}

}  // namespace

Cluster read_priced_cluster(const std::string& file) {
  Cluster cluster = cluster_from(read_document(file));
  if (!cluster.prices) {
    throw Error(ErrorCode::kInvalidArgument,
                "expected prices, found none; add a table [price] with machine_per_hour")
        .in_file(file)
        .at_key("price");
  }
  return cluster;
}

void add_offers(const Plan& plan, double step_s, const Prices& prices, const RunLength& length,
                Offers& offers) {
  Offer offer{.plan = plan, .machines = prices.machines_for(plan.workers), .step_s = step_s};
  const double per_hour = prices.per_hour(offer.machines);
  offers.all.push_back(priced_offer(offer, length, per_hour, 0).value());
  if (!prices.spot) {
    return;
  }
  offer.spot = true;
  if (auto spot = priced_offer(offer, length, per_hour * prices.spot->fraction,
                               offer.machines * prices.spot->interruptions_per_hour)) {
    offers.all.push_back(std::move(*spot));
  } else {
    offers.notes.push_back(
        fmt::format("{} on spot machines would be interrupted more than {:.0f} times",
                    counted(plan.workers, "worker"), kMaxInterruptions));
  }
}

Offers compare_machine_counts(const PlanRequest& request, const RunLength& length) {
  const Prices& prices = request.cluster.prices.value();
  check_planner_limit("auto", request.cluster.num_devices());
  const int most = prices.machines_for(request.cluster.num_devices());
  Offers offers;
  for (const int machines : machine_counts(most)) {
    PlanRequest sized = request;
    sized.workers = machines * prices.machine_devices;
    try {
      Plan plan = make_plan("auto", sized);
      const Simulation simulation = simulate_plan(plan, sized.profile, sized.cluster,
                                                  sized.profile.samples_per_microbatch, sized.run);
      plan.memory = memory_by_rank(simulation);
      add_offers(plan, simulation.step_s, prices, length, offers);
      if (prices.machines_for(plan.num_used_ranks()) < machines) {
        offers.notes.push_back(fmt::format("the fastest plan for {} uses only {} of their {}",
                                           counted(machines, "machine"), plan.num_used_ranks(),
                                           counted(sized.workers, "device")));
      }
    } catch (const Error& error) {
      const bool no_plan =
          error.code() == ErrorCode::kInvalidArgument || error.code() == ErrorCode::kUnsupported;
      if (!no_plan || (machines == most && offers.all.empty())) {
        throw;
      }
      offers.notes.push_back(
          fmt::format("no plan for {}: {}", counted(sized.workers, "worker"), error.message()));
    }
  }
  return offers;
}

const Offer& cheapest(const std::vector<Offer>& offers, std::optional<double> deadline_s) {
  MILLRACE_CHECK(!offers.empty());
  const Offer* best = nullptr;
  for (const Offer& offer : offers) {
    const bool in_time = !deadline_s || offer.p95_s <= *deadline_s;
    if (in_time && (best == nullptr ||
                    std::pair(offer.cost, offer.p95_s) < std::pair(best->cost, best->p95_s))) {
      best = &offer;
    }
  }
  if (best == nullptr) {
    const Offer& fastest = *std::ranges::min_element(offers, {}, &Offer::p95_s);
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("no plan finishes within {:g} hours: the fastest takes {:.4g} hours on "
                            "{}; raise --deadline-hours, or lower --steps",
                            *deadline_s / kSecondsPerHour, fastest.p95_s / kSecondsPerHour,
                            counted(fastest.plan.workers, "worker")));
  }
  return *best;
}

}  // namespace millrace::cloud
