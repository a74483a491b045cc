// What the cost model sees of a schedule: its loop nest, in terms that mean the same for every
// shape, so that a model transfers between tasks.
#pragma once

#include <vector>

#include "millrace/methods/tune/space.h"

namespace millrace::tune {

// Equally many for every task and schedule, all finite.
std::vector<float> schedule_features(const KernelTask& task, const KernelKnobs& knobs,
                                     const RegisterFile& registers);

}  // namespace millrace::tune
