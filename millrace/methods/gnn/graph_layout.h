// The layouts of a full-graph method: how many groups of stages and how many partitions there are,
// and which stages a group gets. Pure functions.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/run_config.h"

namespace millrace {

struct GraphLayout {
  int groups = 1;      // of consecutive stages; only gnnpipe has several
  int partitions = 1;  // ranks of each group
  bool operator==(const GraphLayout&) const = default;
};

// The one layout that `parallel` asks for, or with plan = "auto" those to choose from. Throws
// Error(kInvalidArgument) if it asks for more groups than there are stages.
std::vector<GraphLayout> graph_layouts(const ParallelConfig& parallel, int num_stages);

// `stages`: the layers of each. The slowest group is as fast as `profile` allows. Partition p of
// group g runs on rank g x partitions + p.
Plan graph_layout_plan(const RunConfig& config, const GraphLayout& layout,
                       const std::vector<std::vector<std::string>>& stages, const Profile& profile);

}  // namespace millrace
