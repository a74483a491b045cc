// Classification by least squares.
#pragma once

#include <memory>

#include "millrace/model/loss.h"

namespace millrace::internal {

// Half the squared distance from the output [B, C] to the one-hot vector of the target, int64 [B].
// The predicted class is that of the largest output.
std::unique_ptr<Loss> one_hot_squared_error();

}  // namespace millrace::internal
