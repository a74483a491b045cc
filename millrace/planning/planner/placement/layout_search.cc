#include "millrace/planning/planner/placement/layout_search.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <functional>
#include <limits>
#include <numeric>
#include <set>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/placement/layer_placement.h"
#include "millrace/planning/sim/script_costs.h"

namespace millrace {
namespace {

constexpr double kActionsPerChain = 1.5e5;  // that the search for a chain's cut may simulate

std::vector<int> layers_of_stages(const Plan& plan) {
  std::vector<int> counts;
  for (const PlanStage& stage : plan.stages) {
    counts.push_back(static_cast<int>(stage.layers.size()));
  }
  return counts;
}

// Returns the devices by a key, the largest first. Equal ones keep their order.
std::vector<int> devices_by(const PlanRequest& request, const std::function<double(int)>& key) {
  std::vector<double> keys;
  std::vector<int> devices;
  for (int device = 0; device < request.workers; ++device) {
    keys.push_back(key(device));
    devices.push_back(device);
  }
  std::ranges::stable_sort(devices, std::greater(), [&keys](int device) { return keys[device]; });
  return devices;
}

// Returns the orders in which devices are taken: by speed, by their links, and by memory.
std::set<std::vector<int>> orders_of_devices(const PlanRequest& request) {
  const Cluster& cluster = request.cluster;
  const auto of_links = [&](int device) {
    double sum = 0;
    for (int other = 0; other < request.workers; ++other) {
      sum += other == device ? 0 : std::min(cluster.bandwidth_between(device, other), 1e15);
    }
    return sum;
  };
  std::set<std::vector<int>> orders = {
      devices_by(request, [&](int device) { return cluster.speed_of(device); }),
      devices_by(request, of_links)};
  if (std::ranges::max(cluster.device_memory_bytes.empty()
                           ? std::vector{0.0}
                           : cluster.device_memory_bytes) > 2 * cluster.memory_bytes) {
    orders.insert(devices_by(request, [&](int device) { return cluster.memory_of(device); }));
  }
  return orders;
}

class LayoutSearch {
 public:
  explicit LayoutSearch(const PlanRequest& request)
      : request_(request), options_(request.placement), ranking_(request) {
    for (const LayerProfile& layer : request.profile.layers) {
      compute_s_ += layer.compute_s();
    }
    compute_s_ *= request.run.script == nullptr ? 1 : request.run.script->calls;
  }

  SimulatedPlan run() {
    const std::set<std::vector<int>> orders = orders_of_devices(request_);
    for (const int count : device_counts()) {
      for (const std::vector<int>& order : orders) {
        screen_devices({order.begin(), order.begin() + count});
      }
    }
    if (!has_given_layout() && options_.least_devices == 1) {
      screen({.groups = {{0}}});
    }
    if (screened_.empty()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("{} and {} are too few for these stages and replicas",
                              counted(request_.workers, "device"), counted(num_layers(), "layer")));
    }
    search_best_chains();
    if (options_.present != nullptr && options_.present->streamed_layers.empty()) {
      search_from(*options_.present);
    }
    return ranking_.chosen();
  }

 private:
  int num_layers() const { return static_cast<int>(request_.profile.layers.size()); }
  bool has_given_layout() const { return request_.stages || !request_.replicas.empty(); }

  // Returns the numbers of devices to try, descending: the largest, every one up to 8, and above
  // that only 2^k and 3 x 2^k.
  std::vector<int> device_counts() const {
    constexpr int kAllUpTo = 8;
    const std::vector<int>& replicas = request_.replicas;
    const int most = std::min(request_.workers, options_.most_devices);
    const int listed = std::reduce(replicas.begin(), replicas.end());
    const int step =
        replicas.size() > 1 ? listed : request_.stages.value_or(1) * std::max(1, listed);
    std::vector<int> counts;
    for (int count = most / step * step; count >= std::max(1, options_.least_devices);
         count -= step) {
      const int odd_part = count >> std::countr_zero(static_cast<unsigned>(count));
      if (counts.empty() || count <= kAllUpTo || odd_part <= 3 || has_given_layout()) {
        counts.push_back(count);
      }
    }
    return counts;
  }

  int most_replicas() const {
    const int64_t batch = request_.profile.samples_per_microbatch;
    return static_cast<int>(
        std::clamp<int64_t>(batch / request_.microbatches.value_or(1), 1, options_.most_replicas));
  }

  // Screens the chains of exactly these devices, unless even a perfect one would be too slow.
  void screen_devices(std::vector<int> devices) {
    const int count = static_cast<int>(devices.size());
    double speed = 0;
    for (const int device : devices) {
      speed += request_.cluster.speed_of(device);
    }
    if (compute_s_ / speed > (1 + kEquallyFast) * fastest_s_) {
      return;
    }
    std::ranges::sort(devices);
    std::ranges::stable_sort(devices, std::greater(),
                             [this](int device) { return request_.cluster.speed_of(device); });
    const std::vector<int>& given = request_.replicas;
    if (given.size() > 1) {
      screen_replicas(devices, given);
      screen_partitioned(devices);
      return;
    }
    for (int replicas = count; replicas >= 1; --replicas) {
      const int stages = count / replicas;
      const bool is_allowed = given.empty() ? replicas <= most_replicas() : replicas == given[0];
      if (stages * replicas == count && is_allowed && stages <= num_layers() &&
          request_.stages.value_or(stages) == stages) {
        screen_copies(devices, stages);
      }
    }
    if (given.empty() && !options_.needs_equal_replicas && count > 2) {
      screen_partitioned(devices);
    }
  }

  // Each copy gets devices of similar speed, because all copies have the same cuts. The last stage
  // is on each copy's fastest device, or else the script's device gets an end.
  void screen_copies(const std::vector<int>& by_speed, int stages) {
    RankGroups groups(stages);
    for (int index = 0; index < std::ssize(by_speed); ++index) {
      groups[(index + stages - 1) % stages].push_back(by_speed[index]);
    }
    std::vector<RankGroups> orders = {groups};
    const auto with_script = std::ranges::find_if(
        groups, [](const std::vector<int>& group) { return std::ranges::count(group, 0) > 0; });
    if (with_script != groups.end()) {
      std::ranges::rotate(groups, with_script);
      orders.push_back(groups);
      std::ranges::rotate(groups, groups.begin() + 1);
      orders.push_back(groups);
    }
    for (const RankGroups& order : orders) {
      screen({order, DeviceChain::Ends::kApart});
    }
    if (stages > 1 && stages < num_layers() && !request_.stages) {
      screen({orders.front(), DeviceChain::Ends::kTogether});
      screen({orders.back(), DeviceChain::Ends::kTogether});
    }
  }

  // Screens a pipeline whose stages have these numbers of replicas.
  void screen_replicas(const std::vector<int>& devices, const std::vector<int>& replicas,
                       std::vector<int> stage_layers = {}) {
    if (replicas.empty() || std::ssize(replicas) > num_layers() ||
        std::reduce(replicas.begin(), replicas.end()) != std::ssize(devices)) {
      return;
    }
    DeviceChain chain{.groups = {}, .stage_layers = std::move(stage_layers)};
    auto next = devices.begin();
    for (const int count : replicas) {
      chain.groups.emplace_back(next, next + count);
      next += count;
    }
    screen(chain);
  }

  // Screens the replicas and the cut that PipeDream's partitioner gives so many equal devices.
  // screen_copies() covers equal numbers of replicas.
  void screen_partitioned(const std::vector<int>& devices) {
    constexpr int kMostPartitioned = 16;
    const int count = static_cast<int>(devices.size());
    const int stages = request_.stages.value_or(static_cast<int>(request_.replicas.size()));
    if (count > kMostPartitioned || stages > std::min(count, num_layers()) ||
        (!request_.replicas.empty() && stages != std::ssize(request_.replicas))) {
      return;
    }
    Cluster equal = without_memory_limit(request_.cluster);
    equal.links.clear();
    equal.relative_speed = {std::ranges::max(equal.relative_speed)};
    const Plan plan = make_plan(
        "pipedream", {request_.profile, equal, count, request_.stages, request_.replicas});
    std::vector<int> replicas;
    for (const PlanStage& stage : plan.stages) {
      replicas.push_back(static_cast<int>(stage.ranks.size()));
    }
    const auto [fewest, most] = std::ranges::minmax(replicas);
    if (fewest != most && (most <= most_replicas() || !request_.replicas.empty())) {
      screen_replicas(devices, replicas, layers_of_stages(plan));
    }
  }

  void screen(const DeviceChain& chain) {
    if (!seen_.insert(chain).second) {
      return;
    }
    SimulatedPlan found = first_cut(request_, chain, ranking_);
    if (found.missing_bytes == 0) {
      fastest_s_ = std::min(fastest_s_, found.step_s);
    }
    screened_.emplace_back(chain, std::move(found));
  }

  // Searches the cuts of the best chains, and the microbatches of those with one stage.
  void search_best_chains() {
    constexpr std::size_t kSearchedChains = 4;
    std::ranges::stable_sort(screened_, is_better_plan,
                             &std::pair<DeviceChain, SimulatedPlan>::second);
    for (std::size_t index = 0; index < screened_.size(); ++index) {
      if (const DeviceChain& chain = screened_[index].first;
          index < kSearchedChains || chain.groups.size() == 1) {
        best_cut(request_, chain, ranking_, kActionsPerChain);
      }
    }
  }

  // Offers the present stages, and shifts their boundaries if they form a chain.
  void search_from(const Plan& present) {
    offer_schedules(request_, present, ranking_);
    DeviceChain chain{.groups = {}, .stage_layers = layers_of_stages(present)};
    for (const PlanStage& stage : present.stages) {
      chain.groups.push_back(stage.ranks);
    }
    if (chain.groups.size() > 2 && chain.groups.front() == chain.groups.back()) {
      chain.groups.erase(chain.groups.begin());
      chain.ends = DeviceChain::Ends::kTogether;
    }
    if (std::set(chain.groups.begin(), chain.groups.end()).size() == chain.groups.size()) {
      best_cut(request_, chain, ranking_, kActionsPerChain);
    }
  }

  const PlanRequest& request_;
  const PlacementOptions& options_;
  PlanRanking ranking_;
  double compute_s_ = 0;  // of a step, on one device of speed 1
  double fastest_s_ = std::numeric_limits<double>::infinity();
  std::set<DeviceChain> seen_;
  std::vector<std::pair<DeviceChain, SimulatedPlan>> screened_;
};

}  // namespace

SimulatedPlan search_layouts(const PlanRequest& request) { return LayoutSearch(request).run(); }

std::optional<SimulatedPlan> best_single_device(const PlanRequest& request) {
  std::set<int> devices = {0};
  for (const std::vector<int>& order : orders_of_devices(request)) {
    devices.insert(order.front());
  }
  PlanRanking ranking(request);
  for (const int device : devices) {
    best_cut(request, {.groups = {{device}}}, ranking, 0);
  }
  SimulatedPlan best = ranking.chosen();
  return best.missing_bytes == 0 ? std::optional(std::move(best)) : std::nullopt;
}

}  // namespace millrace
