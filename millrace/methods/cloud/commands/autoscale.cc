// millrace autoscale: a simulated threshold autoscaler, beside fixed numbers of machines.
#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <utility>

#include "millrace/base/median.h"
#include "millrace/base/text.h"
#include "millrace/methods/cloud/autoscaler.h"
#include "millrace/methods/cloud/commands/cloud_args.h"
#include "millrace/methods/cloud/cost.h"

namespace millrace::cli {
namespace {

// Adds one row to the table, and returns it as JSON.
Value report_service(const char* name, const cloud::ServiceResult& result, TextTable& table) {
  const auto [least, most] = std::ranges::minmax(result.events, {}, &cloud::ScalingEvent::machines);
  const double p50_s = median(result.latencies_s);
  const double p99_s = quantile(result.latencies_s, 0.99);
  table.row({name,
             least.machines == most.machines
                 ? std::to_string(most.machines)
                 : fmt::format("{} to {}", least.machines, most.machines),
             std::to_string(result.events.size() - 1), format_seconds(p50_s), format_seconds(p99_s),
             fmt::format("{:.2f}", result.cost)});
  Value row = Value::map();
  row.set("policy", Value::of(name));
  row.set("p50_s", Value::of(p50_s));
  row.set("p99_s", Value::of(p99_s));
  row.set("cost", Value::of(result.cost));
  Value& events = row.set("events", Value::list());
  for (const cloud::ScalingEvent& event : result.events) {
    Value item = Value::map();
    item.set("time_s", Value::of(event.time_s));
    item.set("machines", Value::of(event.machines));
    events.push(std::move(item));
  }
  return row;
}

}  // namespace

int run_autoscale(const CommandArgs& parsed, Output& output) {
  const auto& args = dynamic_cast<const AutoscaleArgs&>(parsed);
  const Cluster cluster = cloud::read_priced_cluster(args.cluster);
  const auto periods = static_cast<double>(args.load.size());
  const cloud::ServiceLoad load{.arrivals_s = cloud::poisson_arrivals(
                                    args.load, args.period_s, static_cast<uint64_t>(args.seed)),
                                .service_s = args.service_s,
                                .duration_s = periods * args.period_s};
  if (load.arrivals_s.empty()) {
    throw Error(ErrorCode::kInvalidArgument, "no request arrives; raise --load or --period-s");
  }
  TextTable table({"policy", "machines", "changes", "median latency", "99% latency", "cost"});
  Value rows = Value::list();
  const auto add_policy = [&](const char* name, bool fixed, double requests_per_s) {
    const cloud::ScalingPolicy policy{.up = args.up,
                                      .down = args.down,
                                      .interval_s = args.interval_s,
                                      .startup_s = args.startup_s,
                                      .fixed = fixed};
    const int machines =
        cloud::machines_for_demand(cluster, policy, requests_per_s * args.service_s);
    rows.push(
        report_service(name, cloud::simulate_service(load, cluster, policy, machines), table));
  };
  add_policy("autoscaler", false, args.load.front());
  add_policy("fixed-peak", true, std::ranges::max(args.load));
  add_policy("fixed-mean", true,
             std::accumulate(args.load.begin(), args.load.end(), 0.0) / periods);

  Value document = Value::map();
  document.set("simulated", Value::of(true));
  document.set("requests", Value::of(static_cast<int64_t>(load.arrivals_s.size())));
  document.set("policies", std::move(rows));
  output.document(document);
  output.text(fmt::format("simulated: {} requests of {} each in {:g} s\n\n{}",
                          format_count(std::ssize(load.arrivals_s)), format_seconds(args.service_s),
                          load.duration_s, table.str()));
  return 0;
}

}  // namespace millrace::cli
