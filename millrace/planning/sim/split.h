// Split layers in predictions: what a layer's part costs, by what was measured of the whole, and
// what one part's simulation says of all. Pure functions.
#pragma once

#include "millrace/core/cluster.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace {

// The profile of one of `parts` parts. Of a layer that has as many (most_parts), update and
// parameters are 1/parts of the whole's, and compute is that of internal/part_time.h. F and I last
// besides what its parts spend meeting, on devices 0..parts-1:
//
// F: n (latency + (output bytes / n) (parts-1)/parts / bandwidth), of their slowest link: each part
//    is sent the others' outputs
// I: an all-reduce of the input's bytes, and n - 1 of output bytes / n
//
// where n is 1, and the length of the sequence for a recurrent layer, whose parts meet at every
// position. Stashes stay the whole's: what they hold is mostly inputs, which every part keeps. A
// part cannot be split again.
//
// A layer in a block (LayerProfile::block) has that block's all-reduces instead.
Profile profile_of_part(const Profile& profile, int parts, const Cluster& cluster);

// The same for a plan. If it has layer_splits, a method predicts them: its method.def has
// LAYER_SPLIT_COST(symbol), which names a function of this type.
Profile profile_of_part(const Profile& profile, const Plan& plan, const Cluster& cluster);

// The same for a plan whose stages have different degrees.
Profile profile_of_mixed_degrees(const Profile& profile, const Plan& plan, const Cluster& cluster);

// The n above.
double gathers_per_pass(const LayerProfile& layer);

// What is left of a cluster's links for one part: the parts in one machine all send at once, over
// the link that they share. Every `parts` devices in a row keep pace with their slowest.
Cluster cluster_of_part(Cluster cluster, int parts);

// For planners, which place replicas: device d stands for devices d x parts and on, as slow as the
// slowest and as small as the smallest of them, with the links of the first. Where a replica would
// straddle a level's components, all go by the links of the level above.
Cluster cluster_of_replicas(const Cluster& cluster, int parts);

// The simulation of plan_of_part(plan, 0), told of all parts: they run in lockstep.
void spread_over_parts(Simulation& simulation, const Plan& plan);

}  // namespace millrace
