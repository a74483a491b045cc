// millrace cost: the simulated cost of a plan, or the cheapest plan that meets a deadline.
#include "millrace/methods/cloud/cost.h"

#include <fmt/format.h>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/cli/profile_source.h"
#include "millrace/core/run_config.h"
#include "millrace/methods/cloud/commands/cloud_args.h"
#include "millrace/planning/config/command_hooks.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace::cli {
namespace {

cloud::RunLength run_length(const CostArgs& args) {
  return {.steps = args.steps, .startup_s = args.startup_s, .save_s = args.save_s};
}

cloud::Offers offers_of_plan_file(const CostArgs& args, const Profile& profile,
                                  const Cluster& cluster) {
  const Plan plan = plan_from(read_document(args.plan));
  const auto plan_error = [&args](const std::string& message) {
    return Error(ErrorCode::kInvalidArgument, message).in_file(args.plan);
  };
  check_analysis(plan, PlanAnalysis::kSimulation, args.plan);
  check_plan(plan, layer_names(profile), profile.edges, args.plan);
  if (plan.workers > cluster.num_devices()) {
    throw plan_error(
        fmt::format("the plan has {}, but the cluster only {}; use "
                    "another cluster file, or omit --plan",
                    counted(plan.workers, "worker"), counted(cluster.num_devices(), "device")));
  }
  check_batch(args.batch, std::nullopt, plan.microbatches, 1);
  const Simulation simulation = simulate_plan(plan, profile, cluster, args.batch,
                                              {.optimizer_buffers = args.optimizer_buffers});
  if (const auto shortage = memory_shortage(memory_by_rank(simulation), cluster)) {
    throw plan_error(fmt::format(
        "the plan does not fit in memory: {}; omit --plan to search for one", *shortage));
  }
  cloud::Offers offers;
  cloud::add_offers(plan, simulation.step_s, cluster.prices.value(), run_length(args), offers);
  return offers;
}

cloud::Offers offers_by_planner(const CostArgs& args, const Profile& profile,
                                const Cluster& cluster) {
  find_schedule(args.schedule);
  check_batch(args.batch, std::nullopt, 1, 1);
  const Profile minibatch = with_samples(profile, args.batch);
  PlanRequest request{minibatch, cluster, cluster.num_devices(), {}, {}, false};
  request.schedule = args.schedule;
  request.rule = "bsp";
  request.run.optimizer_buffers = args.optimizer_buffers;
  cloud::Offers offers = cloud::compare_machine_counts(request, run_length(args));
  if (const auto warning = profile_warning(profile)) {
    offers.notes.push_back(*warning);
  }
  return offers;
}

const char* market_of(const cloud::Offer& offer) { return offer.spot ? "spot" : "on-demand"; }

Value offer_value(const cloud::Offer& offer) {
  Value item = Value::map();
  item.set("market", Value::of(market_of(offer)));
  item.set("machines", Value::of(offer.machines));
  item.set("workers", Value::of(offer.plan.workers));
  item.set("step_s", Value::of(offer.step_s));
  item.set("checkpoint_every_steps", Value::of(offer.checkpoint_steps));
  item.set("interruptions", Value::of(offer.interruptions));
  item.set("expected_s", Value::of(offer.expected_s));
  item.set("p95_s", Value::of(offer.p95_s));
  item.set("cost", Value::of(offer.cost));
  return item;
}

Value cost_document(const cloud::Offers& offers, const cloud::Offer& best) {
  Value root = Value::map();
  root.set("simulated", Value::of(true));
  root.set("cheapest", offer_value(best));
  root.set("plan", millrace::to_value(best.plan));
  root.set("offers", value_list(offers.all, offer_value));
  root.set("notes", value_list(offers.notes));
  return root;
}

std::string offer_table(const std::vector<cloud::Offer>& offers) {
  TextTable table({"market", "machines", "step", "save every", "interruptions", "hours",
                   "hours (95%)", "cost"});
  for (const cloud::Offer& offer : offers) {
    table.row({market_of(offer), std::to_string(offer.machines), format_seconds(offer.step_s),
               offer.checkpoint_steps > 0 ? format_count(offer.checkpoint_steps) + " steps" : "-",
               fmt::format("{:.1f}", offer.interruptions),
               fmt::format("{:.2f}", offer.expected_s / cloud::kSecondsPerHour),
               fmt::format("{:.2f}", offer.p95_s / cloud::kSecondsPerHour),
               fmt::format("{:.2f}", offer.cost)});
  }
  return table.str();
}

// `train --plan` prefers a planner to a file of the same name.
std::string plan_argument(const std::string& file) {
  const bool is_planner = std::ranges::count(planners(), file, &PlannerEntry::name) > 0;
  return is_planner ? "./" + file : path_argument(file);
}

std::string cost_text(const CostArgs& args, const Profile& profile, const cloud::Offers& offers,
                      const cloud::Offer& best) {
  std::string text =
      fmt::format("simulated: {} of {}; a start takes {:g} s, and a save {:g} s\n\n{}\n",
                  counted(args.steps, "step"), counted(args.batch, "sample"), args.startup_s,
                  args.save_s, offer_table(offers.all));
  for (const std::string& note : offers.notes) {
    text += "note: " + note + "\n";
  }
  text += fmt::format(
      "cheapest{}: {} {} machine{}, for {:.2f}\n  {}\n",
      args.deadline_hours ? fmt::format(" within {:g} hours", *args.deadline_hours) : "",
      best.machines, market_of(best), best.machines == 1 ? "" : "s", best.cost,
      millrace::describe(best.plan));
  if (args.plan.empty() && profile_warning(profile)) {
    return text;  // `train` makes its own plan for this model
  }
  const std::string& plan_file = args.output.empty() ? args.plan : args.output;
  if (plan_file.empty()) {
    return text + "add -o plan.json to write this plan\n";
  }
  text += fmt::format("train it with: -n {} --plan {} --set train.batch={}", best.plan.workers,
                      shell_quoted(plan_argument(plan_file)), args.batch);
  if (best.plan.split_parts > 1) {
    text += " --set parallel.split=tensor";
  }
  if (best.checkpoint_steps > 0) {
    text += fmt::format(" --set train.checkpoint_every_steps={}", best.checkpoint_steps);
  }
  return text + "\n";
}

}  // namespace

int run_cost(const CommandArgs& parsed, Output& output) {
  const auto& args = dynamic_cast<const CostArgs&>(parsed);
  const Profile profile = read_profile_argument(args.profile);
  const Cluster cluster = cloud::read_priced_cluster(args.cluster);
  const cloud::Offers offers = args.plan.empty() ? offers_by_planner(args, profile, cluster)
                                                 : offers_of_plan_file(args, profile, cluster);
  std::optional<double> deadline_s;
  if (args.deadline_hours) {
    deadline_s = *args.deadline_hours * cloud::kSecondsPerHour;
  }
  const cloud::Offer& best = cloud::cheapest(offers.all, deadline_s);
  if (!args.output.empty()) {
    write_file_atomically(args.output, to_json(millrace::to_value(best.plan)) + "\n");
  }
  output.document(cost_document(offers, best));
  output.text(cost_text(args, profile, offers, best));
  return 0;
}

}  // namespace millrace::cli
