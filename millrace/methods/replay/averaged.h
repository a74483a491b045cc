// The recording that dPRO replays (Hu et al., MLSys 2022): each duration's mean over the steps.
#pragma once

#include "millrace/methods/replay/recording.h"

namespace millrace {

// Like typical(), but with the median of the means over each fifth of the run. That counts the
// stalls that recur, and not the run's start or a checkpoint.
Recording averaged(Recording recording);

}  // namespace millrace
