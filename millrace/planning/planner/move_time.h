// The time in which a script's weights move from one placement to another. Pure functions.
#pragma once

#include "millrace/planning/planner/planner.h"

namespace millrace {

// A trained weight goes from owner to owner, with its optimizer state. The script sends a frozen
// one to each new reader. All links work at once.
double move_s(const Plan& from, const Plan& to, const Profile& profile, const Cluster& cluster,
              const PlanSimulation& run);

}  // namespace millrace
