// The layouts that planner `dflop` compares, ordered by the paper's estimate of a step:
// (microbatches + stages - 1) x the slowest stage, here plus the all-reduce. Pure functions.
#pragma once

#include <vector>

#include "millrace/planning/planner/planner.h"

namespace millrace {

struct DflopStage {
  int end = 0;  // in layers
  int replicas = 1;
  int degree = 1;  // of tensor parallelism
};

struct DflopLayout {
  std::vector<DflopStage> stages{};
  int microbatches = 1;
  double estimate_s = 0;
  bool too_large = false;  // for a device's memory, by an estimate
};

// The best layouts that meet the request's restrictions, with those that seem to fit first. The
// first `encoder_layers` and the others each have their own degree, stages and replicas; with 0,
// all layers share them. Workers are idle only where the restrictions leave no choice.
std::vector<DflopLayout> dflop_layouts(const PlanRequest& request, int encoder_layers);

// Higher degrees get the lower ranks, so that every group starts at a multiple of its size.
Plan dflop_plan(const PlanRequest& request, const DflopLayout& layout);

}  // namespace millrace
