// Divides a state among the processes that write it, and lists their slices. Pure functions.
#pragma once

#include <vector>

#include "millrace/runtime/checkpoint/slices.h"
#include "millrace/runtime/train/state/state_transfer.h"

namespace millrace {

// One holder's equal share of pieces that all `num_holders` have. Shares are consecutive, so fewer
// than `num_holders` pieces are cut. The pieces' values must be flat.
std::vector<StatePiece> share_of_pieces(std::vector<StatePiece> pieces, int holder,
                                        int num_holders);

// How `process` stores a piece in its file.
std::vector<RangeSlice> stored_slices(const StatePiece& piece, int process);

// The manifest's entries for the pieces of each process, in order and without checksums.
std::vector<TensorEntry> sliced_entries(const std::vector<std::vector<StatePiece>>& by_process);

// The largest number of slices that these pieces make of one tensor.
int64_t most_tensor_slices(const std::vector<StatePiece>& pieces);

}  // namespace millrace
