// DFLOP's optimizer: the encoder and the language model get separate ranks, each part with its own
// tensor-parallel degree, stages and replicas.
//
// Source: DFLOP (SIGMOD 2026, arXiv 2603.25120), as in the repository BDAI-Research/DFLOP. Our
// reconstruction: its estimate only orders the layouts (layouts.h), and those in which both parts
// share the ranks compete too. The first ones are simulated on the data's own sample sizes, and the
// fastest that fits in memory wins.
#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/methods/dflop/layouts.h"
#include "millrace/planning/planner/internal/search_size.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace::builtin_planners {
namespace {

// So many shared layouts that fit are simulated at most, and so many separate ones.
constexpr int kDflopShortlist = 32;
// A layout is skipped if its estimate is so many times the best simulated step.
constexpr double kDflopHopelessRatio = 1.3;

double dflop_shortlist_steps(const std::vector<DflopLayout>& layouts) {
  constexpr double kStepsPerPass = 6000;  // to simulate one microbatch on one stage
  double steps = 0;
  for (int i = 0; i < kDflopShortlist && i < std::ssize(layouts); ++i) {
    const DflopLayout& layout = layouts[i];
    steps += kStepsPerPass * static_cast<double>(layout.stages.size()) * layout.microbatches *
             std::ranges::max(layout.stages, {}, &DflopStage::replicas).replicas;
  }
  return steps;
}

class DflopSearch {
 public:
  explicit DflopSearch(const PlanRequest& request) : request_(request) {}

  Plan run() {
    search(dflop_layouts(request_, 0));
    if (request_.encoder_layers > 0) {
      search(dflop_layouts(request_, request_.encoder_layers));
    }
    if (!best_) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("planner `dflop` found no plan on {} ({}); relax stages, "
                              "replicas or microbatches, set recompute, or use more workers",
                              counted(request_.workers, "worker"), obstacle_));
    }
    return *std::move(best_);
  }

 private:
  void search(const std::vector<DflopLayout>& layouts) {
    internal::check_search_size(dflop_shortlist_steps(layouts), request_.workers);
    int simulated = 0;
    for (const DflopLayout& layout : layouts) {
      if (simulated == kDflopShortlist ||
          (best_ && layout.estimate_s > kDflopHopelessRatio * best_->objective_s)) {
        break;
      }
      std::optional<Plan> plan = simulated_plan(layout);
      simulated += plan ? 1 : 0;
      if (plan && (!best_ || plan->objective_s < best_->objective_s)) {
        best_ = std::move(plan);
      }
    }
  }

  // With its simulated step as the objective; nothing if it cannot run.
  std::optional<Plan> simulated_plan(const DflopLayout& layout) {
    Plan plan = dflop_plan(request_, layout);
    std::optional<std::string> obstacle = request_.refuses ? request_.refuses(plan) : std::nullopt;
    if (!obstacle) {
      const Simulation simulation =
          simulate_plan(plan, request_.profile, request_.cluster,
                        request_.profile.samples_per_microbatch, request_.run);
      plan.objective_s = simulation.step_s;
      obstacle = memory_shortage(memory_by_rank(simulation), request_.cluster);
    }
    if (obstacle) {
      obstacle_ = *std::move(obstacle);
      return std::nullopt;
    }
    return plan;
  }

  const PlanRequest& request_;
  std::optional<Plan> best_;
  std::string obstacle_ = "no layout meets the restrictions";  // of the last candidate rejected
};

}  // namespace

Plan dflop(const PlanRequest& request) {
  if (request.encoder_layers < 0 || request.encoder_layers >= std::ssize(request.profile.layers)) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("expected an encoder of fewer than the model's {}, found {}",
                    counted(std::ssize(request.profile.layers), "layer"), request.encoder_layers));
  }
  if (request.schedule) {
    const ScheduleBuiltin& schedule = *find_schedule(*request.schedule).builtin;
    if (!schedule.deals || !has_flush(schedule)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("planner `dflop` needs a schedule with a flush and one stage per "
                              "rank, found {}; use 1f1b or gpipe",
                              *request.schedule));
    }
  }
  return DflopSearch(request).run();
}

}  // namespace millrace::builtin_planners
