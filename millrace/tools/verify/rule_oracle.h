// RuleOracle: what training by an exchange rule must compute, in one thread. In two halves: the
// gradients of every replica's own samples at the weights that the run had there, by the layers'
// arithmetic; and the rule's law on them (internal/rule_laws.h), by which every weight follows.
//
// Which replica works on which part of a minibatch is taken from the lowered schedule, which other
// oracles prove. Schedules with a flush only. One thread.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/runtime/checkpoint/named_tensor.h"
#include "millrace/tools/verify/internal/rule_laws.h"
#include "millrace/tools/verify/internal/verified_run.h"

namespace millrace {

class RuleOracle {
 public:
  // `verified` outlives the oracle. Throws kUnsupported if the rule has no reference
  // implementation, or none for this run.
  explicit RuleOracle(const internal::VerifiedRun& verified);

  std::string text() const;

  // `recorded` holds all ranks and outlives the oracle; `state` is SessionState::gather() at the
  // end.
  void record(const internal::RecordedRun& recorded, const std::vector<NamedTensor>& state);
  // `losses`: the run's, by step.
  void check(const std::vector<LossSums>& losses, internal::Comparison& compare,
             internal::Comparison& compare_bits);

 private:
  void check_supported() const;
  LossSums run_step(int64_t step);
  void run_part(int64_t step, int64_t part, const Batch& whole, int64_t place, int64_t size,
                LossSums& loss);
  void compare_replicas(const internal::StageRun& run, internal::Comparison& compare) const;

  const internal::VerifiedRun& verified_;
  const ResolvedRun& job_;
  const internal::RuleLaw* law_;
  RuleTraits traits_;
  std::vector<std::vector<std::size_t>> replica_of_;  // by stage and part
  std::vector<std::vector<Tensors>> buffers_;         // by stage and replica
  std::vector<internal::StageRun> runs_;              // by stage
};

}  // namespace millrace
