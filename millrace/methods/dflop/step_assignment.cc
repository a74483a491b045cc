#include "millrace/methods/dflop/step_assignment.h"

#include <algorithm>
#include <map>
#include <set>
#include <utility>

namespace millrace {
namespace {

// Swaps microbatches while that shortens the slower of their replicas.
class MicrobatchArrangement {
 public:
  MicrobatchArrangement(Assignment assignment, const std::vector<SampleLoad>& samples)
      : assignment_(std::move(assignment)) {
    for (const std::vector<std::size_t>& microbatch : assignment_) {
      loads_.push_back(microbatch_load(samples, microbatch));
    }
  }

  Assignment search(const StepLayout& layout) {
    for (bool improved = true; improved;) {
      improved = false;
      for (std::size_t a = 0; a < layout.replicas.size(); ++a) {
        for (std::size_t b = layout.replicas.size(); b-- > a;) {
          improved = swap_between(layout.replicas[a], layout.replicas[b]) || improved;
        }
      }
    }
    return assignment_;
  }

 private:
  using Replica = std::vector<std::size_t>;

  // Of 1F1B with the encoder as one stage and the language model as another. Without encoder
  // loads, it is the sum of the others.
  double duration(const Replica& replica) const {
    constexpr double kForwardShare = 1.0 / 3;
    double encoded = kForwardShare * loads_[replica.front()].encoder;
    double encoder_free = encoded;
    double language_free = 0;
    for (std::size_t i = 0; i < replica.size(); ++i) {
      const SampleLoad& load = loads_[replica[i]];
      const double next = i + 1 < replica.size() ? loads_[replica[i + 1]].encoder : 0;
      language_free = std::max(language_free, encoded) + load.language;
      encoded = encoder_free + kForwardShare * next;
      encoder_free = std::max(encoded, language_free) + (1 - kForwardShare) * load.encoder;
    }
    return encoder_free;
  }

  // The two may be the same.
  bool swap_between(const Replica& a, const Replica& b) {
    constexpr double kLeastGain = 1e-6;
    const double before = std::max(duration(a), duration(b));
    double best = before;
    for (const std::size_t i : a) {
      for (auto j = b.begin(); j != b.end() && budget_ > 0; ++j) {
        budget_ -= std::ssize(a) + std::ssize(b);
        std::swap(loads_[i], loads_[*j]);
        const double found = std::max(duration(a), duration(b));
        if (found < (1 - kLeastGain) * best) {
          best = found;
          std::swap(assignment_[i], assignment_[*j]);
        } else {
          std::swap(loads_[i], loads_[*j]);
        }
      }
    }
    return best < before;
  }

  Assignment assignment_;
  std::vector<SampleLoad> loads_;  // by microbatch
  int64_t budget_ = 200'000;       // of microbatches that duration() may visit
};

}  // namespace

StepLayout step_layout(const ActionLists& ranks, int64_t microbatches) {
  // The shards of a replica run the same microbatches, and so count once.
  std::map<int, std::set<std::vector<std::size_t>>> stages;
  for (const std::vector<Action>& actions : ranks) {
    std::map<int, std::set<std::size_t>> forwards;
    for (const Action& action : actions) {
      if (action.kind == ActionKind::kForward && action.first < microbatches) {
        forwards[action.stage].insert(static_cast<std::size_t>(action.first));
      }
    }
    for (const auto& [stage, own] : forwards) {
      stages[stage].emplace(own.begin(), own.end());
    }
  }
  StepLayout layout{.microbatches = microbatches, .pipelined = stages.size() > 1};
  for (const auto& [stage, replicas] : stages) {
    if (replicas.size() > layout.replicas.size()) {
      layout.replicas.assign(replicas.begin(), replicas.end());
    }
  }
  return layout;
}

Assignment assign_step(std::vector<SampleLoad> loads, const StepLayout& layout) {
  if (!layout.pipelined) {  // a rank runs both parts, so only their sum matters
    for (SampleLoad& load : loads) {
      load = {0, load.encoder + load.language};
    }
  }
  Assignment assignment = assign_balanced(loads, layout.microbatches);
  if (assignment.back().empty()) {  // empty microbatches must stay last
    return assignment;
  }
  return MicrobatchArrangement(std::move(assignment), loads).search(layout);
}

}  // namespace millrace
