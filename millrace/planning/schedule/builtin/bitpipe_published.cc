// Two pipelines in opposite directions over all ranks and back, in the order that the authors
// publish also for M > P, where it idles longer than the paper's formula. Source: "BitPipe:
// Bidirectional Interleaved Pipeline Parallelism for Accelerating Large Models Training" (Wu, Chen,
// Yu, 2024) and its code, of which the order is a reconstruction.
#include "millrace/planning/schedule/internal/bitpipe_order.h"
#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::schedule_builtin {
namespace {

Schedule make_bitpipe_published(const ScheduleConfig& config) {
  return internal::bitpipe_published_schedule("bitpipe-published", config);
}

std::vector<std::string> bitpipe_published_policies() { return {"flush"}; }

std::optional<SlotFormula> bitpipe_published_formula(const ScheduleConfig& config, double f,
                                                     double b) {
  if (config.num_microbatches > config.num_ranks && b != 2 * f) {
    return std::nullopt;
  }
  return internal::slots_of_rank(config, 2 * config.num_microbatches * (f + b),
                                 internal::bitpipe_published_idle(config, f, b));
}

StashFormula bitpipe_published_peak_stash(const ScheduleConfig& config) {
  return {internal::bitpipe_published_stash(config)};
}

}  // namespace

const ScheduleBuiltin bitpipe_published = {
    .make = make_bitpipe_published,
    .offers = internal::bitpipe_offers,
    .policies = bitpipe_published_policies,
    .formula = bitpipe_published_formula,
    .peak_stash = bitpipe_published_peak_stash,
    .formula_text =
        "idle (P-2)(M/P+1) slots per rank with B = 2F; stash 3P/2+1+min(r, P-1-r) chunks (BitPipe "
        "2024, reconstructed; section not verified)",
    .chunks = internal::kBitpipeChunks,
    .directions = 2};

}  // namespace millrace::schedule_builtin
