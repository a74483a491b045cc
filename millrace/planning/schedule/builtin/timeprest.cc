// The three TiMePReSt schedules. All run the forward passes of a minibatch in microbatches and one
// backward pass for the whole minibatch, without a flush inside an epoch. They differ in the weight
// versions that the passes read:
//   timeprest    forward: one version on all stages; backward: the newest that all stages have
//   v-timeprest  the newest weights for every pass, so only one version is kept
//   i-timeprest  backward: a blend of the forward pass's weights and the newest
//
// Sources: TiMePReSt (Dutta, Chaki, De, FGCS 2026); "V-TiMePReSt" (same authors, 2025), which also
// describes I-TiMePReSt. The order and the version lags are reconstructed from secondary sources.
#include "millrace/planning/schedule/internal/builtins.h"
#include "millrace/planning/schedule/internal/nf1b.h"

namespace millrace::schedule_builtin {
namespace {

// The first of `policies` is the default.
ScheduleBuiltin timeprest_variant(const char* name, const std::vector<std::string>& policies,
                                  const char* formula_text) {
  return {.make =
              [name, policy = policies.front()](const ScheduleConfig& config) {
                Schedule schedule = internal::nf1b(name, config);
                schedule.policy = policy;
                return schedule;
              },
          .offers = internal::nf1b_offers,
          .policies = [policies] { return policies; },
          .formula = internal::nf1b_formula,
          .peak_stash = internal::nf1b_stash,
          .formula_text = formula_text};
}

constexpr const char* kTimeprestFormula =
    "idle min(P-1, floor((M-1)/2)) max(0, b-f) per rank and step; stash M+2(P-1-r) "
    "(FGCS 2026, section unread)";
constexpr const char* kTimeprestVariantFormula =
    "idle min(P-1, floor((M-1)/2)) max(0, b-f) per rank and step; stash M+2(P-1-r) "
    "(2025, section unread)";

}  // namespace

const ScheduleBuiltin timeprest =
    timeprest_variant("timeprest", {"vertical_newest"}, kTimeprestFormula);
const ScheduleBuiltin v_timeprest =
    timeprest_variant("v-timeprest", {"latest"}, kTimeprestVariantFormula);
const ScheduleBuiltin i_timeprest =
    timeprest_variant("i-timeprest", {"blend", "stash"}, kTimeprestVariantFormula);

}  // namespace millrace::schedule_builtin
