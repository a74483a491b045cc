#include "millrace/planning/planner/placement/traffic.h"

#include <cmath>

namespace millrace {

std::vector<int64_t> link_ratios_by_layer(const Plan& plan, const LinkCodecs& codecs) {
  std::vector<int64_t> ratios;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    const auto codec = codecs.find({stage - 1, stage});
    ratios.push_back(codec == codecs.end() ? 1 : std::llround(compression_ratio(*codec->second)));
    ratios.insert(ratios.end(), plan.stages[stage].layers.size() - 1, 1);
  }
  return ratios;
}

}  // namespace millrace
