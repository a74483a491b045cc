#include <fmt/format.h>

#include <vector>

#include "millrace/model/layers.h"
#include "millrace/model/parareal.h"

namespace millrace {

int append_parareal(Model& model, int num_branches, const PararealPieces& pieces) {
  if (num_branches < 1) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("a parareal network needs at least one branch, found {}", num_branches));
  }
  std::vector<int> guesses;
  std::vector<int> results;
  for (int j = 1; j <= num_branches; ++j) {
    guesses.push_back(pieces.preprocess(j, kModelInput));
    results.push_back(pieces.subnetwork(j, guesses.back()));
  }
  int corrected = results.front();
  for (int j = 2; j <= num_branches; ++j) {
    const int residual =
        model.append(subtract(fmt::format("coarse{}.residual", j)), {corrected, guesses[j - 1]});
    const int correction = pieces.coarse(j, residual);
    corrected = model.append(add(fmt::format("coarse{}.sum", j)), {results[j - 1], correction});
  }
  return corrected;
}

}  // namespace millrace
