// Spark's tree aggregation: about sqrt(P) members each sum the buffers of about sqrt(P) others, and
// the driver, member 0, sums theirs. It receives about 2 sqrt(P) buffers, where a server receives
// P - 1.
//
// Source: Shrivastava et al., A Data and Model-Parallel, Distributed and Scalable Framework for
// Training of Deep Networks in Apache Spark, arXiv:1708.05840, its data-parallel mode. The shape is
// that of Spark's RDD.treeAggregate at its default depth of 2. Reconstructed: combiner i and the
// driver are members i and 0; sums are in member order, where Spark's are in order of arrival; and
// a binary tree broadcasts the sum, where Spark's torrent broadcasts the updated weights.
#include <algorithm>
#include <numeric>

#include "millrace/planning/collective/internal/builder.h"
#include "millrace/planning/collective/internal/builtins.h"

namespace millrace::builtin_collectives {
namespace {

// Spark adds the level of combiners only if that shortens the longest chain of sums.
int num_combiners(int num_members) {
  int scale = 2;
  while (scale * scale < num_members) {
    ++scale;
  }
  const bool helps = num_members > scale + (num_members + scale - 1) / scale;
  return helps ? num_members / scale : num_members;
}

// Adds the buffer of each member i < `sources` to that of member i mod `targets`.
void combine_partitions(internal::Builder& builder, const Place& whole, int sources, int targets) {
  for (int first = targets; first < sources; first += targets) {
    for (int member = first; member < std::min(first + targets, sources); ++member) {
      const Place arrived = builder.send_to_scratch(member, member % targets, whole);
      builder.sum(member % targets, whole, {whole, arrived});
    }
    builder.end_step();
  }
}

CollectiveProgram make_tree_aggregate(const CollectiveConfig& config) {
  internal::Builder builder("tree-aggregate", config);
  const Place whole = internal::all_data(config);
  const int combiners = num_combiners(config.num_members);
  combine_partitions(builder, whole, config.num_members, combiners);
  combine_partitions(builder, whole, combiners, 1);
  std::vector<int> members(static_cast<std::size_t>(config.num_members));
  std::iota(members.begin(), members.end(), 0);
  for (int t = 0; t < internal::tree_rounds(members.size()); ++t) {
    internal::tree_broadcast_round(builder, members, whole, {whole}, t);
    builder.end_step();
  }
  return builder.finish();
}

}  // namespace

const CollectiveBuiltin tree_aggregate = {.make = make_tree_aggregate, .auto_candidate = false};

}  // namespace millrace::builtin_collectives
