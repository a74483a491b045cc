// Chooses the parts of each gradient message. A pure function.
//
// Source: Hu et al., dPRO, MLSys 2022, arXiv:2205.02473, tensor partition, which sweeps the number
// of parts with partial replays. There a part's pull overlaps with the next one's push. Here the
// optimizer updates a part while the next is on the link.
#pragma once

#include <vector>

#include "millrace/methods/replay/fusion.h"
#include "millrace/methods/replay/reduction_line.h"

namespace millrace {

// best_fusion()'s messages, joined where they gain too little, and partitioned where the update
// then ends sooner; without their `end_s`. `update_byte_s` is the optimizer's time per byte, or 0
// if it must wait for the whole gradient. There is at least one tensor.
std::vector<FusedMessage> choose_messages(const std::vector<ReadyTensor>& tensors,
                                          const ReductionLine& line, double update_byte_s);

}  // namespace millrace
