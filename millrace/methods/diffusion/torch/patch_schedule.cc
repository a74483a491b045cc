#include "millrace/methods/diffusion/torch/patch_schedule.h"

#include <algorithm>

namespace millrace {

std::vector<PatchPass> patch_schedule(int64_t tokens, int patches, int64_t steps,
                                      int64_t warmup_steps) {
  std::vector<PatchPass> passes;
  std::size_t prerequisites = 0;
  for (int64_t step = 0; step < steps; ++step) {
    const std::size_t step_begin = passes.size();
    const int parts = step < warmup_steps ? 1 : patches;
    for (int part = 0; part < parts; ++part) {
      const RowRange own = rows_of_part(tokens, part, parts);
      while (prerequisites < step_begin && passes[prerequisites].tokens.begin < own.end) {
        ++prerequisites;
      }
      passes.push_back({step, own, prerequisites});
    }
  }
  return passes;
}

double simulated_efficiency(const std::vector<PatchPass>& passes, int stages) {
  std::vector<int64_t> free_at(static_cast<std::size_t>(stages), 0);
  std::vector<int64_t> finished_at = {0};  // by the number of passes
  int64_t busy = 0;
  for (const PatchPass& pass : passes) {
    const int64_t duration = pass.tokens.end - pass.tokens.begin;
    int64_t now = finished_at[pass.prerequisites];
    for (int64_t& stage_free_at : free_at) {
      now = std::max(now, stage_free_at) + duration;
      stage_free_at = now;
    }
    finished_at.push_back(now);
    busy += duration;
  }
  return static_cast<double>(busy) / static_cast<double>(finished_at.back());
}

}  // namespace millrace
