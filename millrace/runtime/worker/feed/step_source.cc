#include "millrace/runtime/worker/feed/step_source.h"

#include <map>
#include <utility>

#include "millrace/model/convert/row_balance.h"
#include "millrace/runtime/worker/feed/queued_batch.h"

namespace millrace {
namespace {

class WholeStepBatch final : public StepBatch {
 public:
  explicit WholeStepBatch(Batch whole) : whole_(std::move(whole)) {}

  int64_t samples() const override { return whole_.samples(); }
  std::vector<int64_t> part_sizes(const Model& model, int64_t parts,
                                  bool balances_rows) const override {
    return balanced_sizes(model, whole_.acquire(), balances_rows ? parts : 1);
  }
  Batch microbatch(const Model& model, int64_t first, int64_t count) const override {
    return microbatch_of(model, whole_.acquire(), first, count);
  }

 private:
  QueuedBatch whole_;
};

}  // namespace

MicrobatchRanks microbatch_ranks(const LoweredSchedule& lowered, const Repetition& repetition) {
  std::map<int64_t, std::vector<int>> ranks;
  for (std::size_t rank = 0; rank < lowered.ranks.size(); ++rank) {
    for (const Action& action : lowered.ranks[rank]) {
      for (int64_t m = action.first; action.kind == ActionKind::kForward && m <= action.last; ++m) {
        ranks[m].push_back(static_cast<int>(rank));
      }
    }
  }
  return [table = std::move(ranks), repetition](int64_t microbatch) {
    const auto found = table.find(microbatch - repetition.shift(microbatch));
    return found == table.end() ? std::vector<int>() : found->second;
  };
}

std::optional<SourcedStep> whole_step(std::optional<StepInput> input) {
  if (!input) {
    return std::nullopt;
  }
  return SourcedStep{std::make_shared<WholeStepBatch>(std::move(input->batch)),
                     std::move(input->groups)};
}

}  // namespace millrace
