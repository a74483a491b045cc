// The order in which PipeFusion's stages work on the patches of an image. Sampling executes it, and
// simulated_efficiency() times it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "millrace/model/layer.h"

namespace millrace {

// One forward pass of a range of tokens through all stages.
struct PatchPass {
  int64_t step = 0;
  RowRange tokens{};
  // The first stage may begin when this many passes, counted from the first, have left the last
  // stage. They include the previous step of the same tokens.
  std::size_t prerequisites = 0;
};

// The passes in the order of every stage: one per warm-up step, and one per patch in later steps.
std::vector<PatchPass> patch_schedule(int64_t tokens, int patches, int64_t steps,
                                      int64_t warmup_steps);

// The busy fraction of equally fast stages, if a pass takes time in proportion to its tokens and
// messages take none.
double simulated_efficiency(const std::vector<PatchPass>& passes, int stages);

}  // namespace millrace
