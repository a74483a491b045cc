// GradientFlow: gradients are reduced while the backward goes on, joined until a message is worth
// its latency; with density < 1 only the chunks that matter most are sent, the same on all
// replicas, and what is not sent waits.
//
// Source: Sun et al., Optimizing Network Performance for Distributed DNN Training on GPU Clusters:
// ImageNet/AlexNet Training in 1.5 Minutes, arXiv:1902.06855: lazy all-reduce and coarse-grained
// sparse communication with momentum correction and warm-up dense training. One update is:
//
//   c = keep c + P/samples g + decay w     the carry of each of the P replicas
//   norms = sum over replicas of |c|, chunk by chunk
//   in the mask:  u = momentum u + mean(c);  w -= lr u;  c = 0
//   next mask = the ceil(share x chunks) largest norms, ties to the lower index
//
// Outside the mask, u and w stay. `keep` is the momentum, so a waiting gradient fades as it would
// in the velocity. Without momentum that would drop it at once, so `keep` is then 1. A full mask is
// SGD with momentum, to rounding. P/samples makes the mean over replicas the mean over samples.
// Norms travel beside the last chunks.
//
// With density < 1 the rule makes the step itself; the run's optimizer is not asked. So `momentum`
// and `decay` are the run's, for whoever makes the rule to fill in; -1, unset, counts as 0.
// Replicas must tell of their ranges in the same order, as any reduction needs it.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/buckets.h"
#include "millrace/planning/rule/host_copy.h"
#include "millrace/planning/rule/internal/chunks.h"
#include "millrace/planning/rule/internal/ready_ranges.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::builtin_rules {
namespace {

using internal::Chunks;

struct Options {
  int64_t threshold_bytes = 0;
  double density = 1;
  int64_t chunk = 1;
  int64_t warmup = 0;
  int64_t ramp = 0;
  double momentum = 0;
  double decay = 0;
};

// Density below 1: chunks of the mask, packed in the order in which they become ready.
class SparseFlow final : public Rule {
 public:
  explicit SparseFlow(const Options& options) : options_(options) {}

  Task begin(Port& port) override {
    open(port);
    co_return;
  }

  void keep(Port& port, RuleMemory& memory) override {
    open(port);
    memory.vector("velocity", velocity_, velocity_->size, port);
    memory.vector("carry", carry_, carry_->size, port);
    memory.vector("residual", stored_residual_, carry_->size, port);
    memory.vector("norms", norms_, norms_->size, port);
    memory.number("updates", update_);
  }

  Task gradients_ready(Port& port, Range range, bool last) override {
    if (!update_is_open_) {
      open_update();
      fill(port, *norms_, 0);
    }
    take_in(port, range);
    const int64_t waiting = packed_end_ - started_end_;
    if (waiting > 0 &&
        (last || waiting >= internal::elements_in(options_.threshold_bytes, *packed_))) {
      const Range message{started_end_, packed_end_};
      under_way_.push_back(port.start_all_reduce(*packed_, message, Port::kEverybody));
      started_end_ = packed_end_;
    }
    if (!last) {
      co_return;
    }
    if (sends_norms_) {
      norms_under_way_ = port.start_all_reduce(*norms_);
    }
    for (const int64_t number : under_way_) {
      co_await port.reduced(number);
    }
    under_way_.clear();
  }

  Task step(Port& port) override {
    if (stored_residual_ != nullptr) {
      move_to_host(*stored_residual_);
      co_await port.all_reduce(*stored_residual_);
      co_await port.all_reduce(*velocity_);
    }
    copy(port, port.weights(), port.current());
    port.charge(2 * packed_end_);
    Vector& weights = host_weights_.read(port, port.weights());
    const double per_replica = 1.0 / port.num_members();
    if (stored_residual_ != nullptr) {
      add_scaled(port, weights, -per_replica, *stored_residual_);
      scale(port, *velocity_, per_replica);
      stored_residual_ = nullptr;
    }
    const internal::MomentumStep step{
        .momentum = options_.momentum, .lr = port.update().lr, .gradient_scale = per_replica};
    for (const Packed& packed : packed_chunks_) {
      internal::apply_momentum(step, chunks_.range(packed.chunk), weights, *velocity_, *packed_,
                               packed.at);
    }
    host_weights_.write_back();
    // Now, since the next ranges come while a backward runs, which waits for nobody.
    if (norms_under_way_) {
      co_await port.reduced(*norms_under_way_);
      norms_under_way_.reset();
    }
    update_is_open_ = false;
    ++update_;
  }

 private:
  struct Packed {
    int64_t chunk = 0;
    int64_t at = 0;  // its first element in packed_
  };

  void open(Port& port) {
    if (velocity_ == nullptr) {
      const int64_t size = port.num_elements();
      chunks_ = {size, std::min(options_.chunk, std::max<int64_t>(size, 1))};
      velocity_ = &make_host_vector(port, size);
      carry_ = &make_host_vector(port, size);
      norms_ = &make_host_vector(port, chunks_.count());
      const bool all_at_first = options_.warmup + options_.ramp > 0;
      packed_ = &make_host_vector(
          port, all_at_first ? size : std::min(size, num_sent(0) * chunks_.chunk));
    }
  }

  int64_t num_sent(int64_t update) const {
    const double share =
        internal::share_of_update(options_.density, options_.warmup, options_.ramp, update);
    return internal::num_chunks_sent(share, chunks_.count());
  }

  // Chooses the mask by the previous update's norms, which are zeros before the first.
  void open_update() {
    in_mask_.assign(static_cast<std::size_t>(chunks_.count()), false);
    for (const uint32_t chunk : internal::largest_chunks(*norms_, num_sent(update_))) {
      in_mask_[chunk] = true;
    }
    sends_norms_ = num_sent(update_ + 1) < chunks_.count();
    missing_.resize(in_mask_.size());
    for (int64_t chunk = 0; chunk < chunks_.count(); ++chunk) {
      missing_[static_cast<std::size_t>(chunk)] = chunks_.range(chunk).size();
    }
    packed_chunks_.clear();
    packed_end_ = 0;
    started_end_ = 0;
    update_is_open_ = true;
  }

  void take_in(Port& port, Range range) {
    const Update& update = port.update();
    const internal::CarryFactors factors{
        .carry = options_.momentum > 0 ? options_.momentum : 1,
        .gradient = update.samples > 0 ? port.num_members() / update.samples : 0,
        .weights = options_.decay};
    port.charge(2 * range.size());
    internal::add_to_carry(factors, range, *carry_,
                           host_gradient_.read(port, port.gradient(), range),
                           host_weights_.read(port, port.current(), range));
    host_gradient_.write_back();
    for (int64_t chunk = range.begin / chunks_.chunk;
         chunk < chunks_.count() && chunk * chunks_.chunk < range.end; ++chunk) {
      const auto index = static_cast<std::size_t>(chunk);
      const Range all = chunks_.range(chunk);
      missing_[index] -= std::min(range.end, all.end) - std::max(range.begin, all.begin);
      if (missing_[index] == 0 && sends_norms_) {
        internal::set_chunk_norm(chunks_, chunk, *carry_, *norms_);
      }
      if (missing_[index] == 0 && in_mask_[index]) {
        port.charge(all.size());
        internal::move_out(*carry_, all, *packed_, packed_end_);
        packed_chunks_.push_back({chunk, packed_end_});
        packed_end_ += all.size();
      }
    }
  }

  Options options_;
  Chunks chunks_;
  Vector* velocity_ = nullptr;
  Vector* carry_ = nullptr;
  // A checkpoint of release 0.3 or earlier has a velocity per replica, and steps that are not
  // applied yet. The next update averages both, and applies those steps.
  Vector* stored_residual_ = nullptr;
  Vector* norms_ = nullptr;
  Vector* packed_ = nullptr;
  HostCopy host_gradient_;
  HostCopy host_weights_;
  int64_t update_ = 0;  // of this rule's, from 0
  std::optional<int64_t> norms_under_way_;

  // Of the update at hand.
  bool update_is_open_ = false;
  bool sends_norms_ = false;  // the next update needs them to choose its mask
  std::vector<bool> in_mask_;
  std::vector<int64_t> missing_;  // elements of each chunk that are not ready
  std::vector<Packed> packed_chunks_;
  int64_t packed_end_ = 0;   // elements packed
  int64_t started_end_ = 0;  // of those, elements in messages that have begun
  std::vector<int64_t> under_way_;
};

// A key of the run's optimizer: -1 where it has none.
double optimizer_key(const RuleConfig& config, const char* key, double below) {
  const double value = config.options.number(key);
  if (value == -1) {
    return 0;
  }
  if (!(value >= 0 && value < below)) {
    refuse_option(config, key,
                  std::isinf(below) ? "0 or more, or -1 (unset)" : "0 <= x < 1, or -1 (unset)");
  }
  return value;
}

int64_t whole_number(const RuleConfig& config, const char* key, int64_t least) {
  const int64_t value = config.options.integer(key);
  if (value < least) {
    refuse_option(config, key, "a whole number of at least " + std::to_string(least));
  }
  return value;
}

}  // namespace

std::unique_ptr<Rule> gradient_flow(const RuleConfig& config) {
  check_rule_config(config);
  Options options;
  // Above any buffer nothing changes any more.
  constexpr int64_t kMostKib = int64_t{1} << 40;
  options.threshold_bytes = 1024 * std::min(kMostKib, whole_number(config, "threshold_kib", 0));
  options.density = config.options.number("density");
  if (!(options.density > 0 && options.density <= 1)) {
    refuse_option(config, "density", "a fraction of the chunks, 0 < density <= 1,");
  }
  options.chunk = whole_number(config, "chunk", 1);
  options.warmup = whole_number(config, "warmup", 0);
  options.ramp = whole_number(config, "ramp", 0);
  options.momentum = optimizer_key(config, "momentum", 1);
  options.decay = optimizer_key(config, "decay", INFINITY);
  if (const std::string& text = config.options.word("messages"); text != "none") {
    const std::optional<MessagePlan> messages = parse_message_plan(text);
    if (!messages) {
      refuse_option(config, "messages",
                    fmt::format("BYTES/PARTS,... with 1 to {} parts", kMaxMessageParts));
    }
    if (options.density < 1) {
      refuse_option(config, "messages", "none at a density below 1");
    }
    return bucketed_rule(*messages);
  }
  if (options.density == 1) {
    return bucketed_rule(options.threshold_bytes, false);
  }
  return std::make_unique<SparseFlow>(options);
}

}  // namespace millrace::builtin_rules
