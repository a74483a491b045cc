#include "millrace/tools/verify/rule_oracle.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <map>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/runtime/worker/feed.h"
#include "millrace/tools/verify/internal/oracle_parts.h"

namespace millrace {

using internal::Comparison;
using internal::StageRun;

RuleOracle::RuleOracle(const internal::VerifiedRun& verified)
    : verified_(verified),
      job_(verified.job),
      law_(internal::find_law(job_.plan.rule)),
      traits_(find_rule(job_.plan.rule).traits) {
  const ResolvedRun& job = job_;
  if (law_ == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("verify has no reference implementation of rule {}; write one "
                            "(millrace/tools/verify/internal/rule_laws.h), or set rule = \"bsp\"",
                            job.plan.rule))
        .at_key("parallel.rule");
  }
  const RuleOptions options = settle_rule(find_rule(job.plan.rule), job.plan.rule_options);
  for (int s = 0; s < job.plan.num_stages(); ++s) {
    const Stage& stage = verified.stage(s);
    const std::size_t replicas = job.plan.stages[static_cast<std::size_t>(s)].ranks.size();
    StageRun& run = runs_.emplace_back();
    run.stage = s;
    run.layout = &stage;
    run.train = &job.config.train;
    run.options = options;
    run.first_step = verified.first_step;
    const std::vector<int> counts = verified.ranks_per_process(s);
    run.replicas_per_process =
        std::ranges::min(counts) == std::ranges::max(counts) ? counts.front() : 0;
    run.dtype = job.model().dtype();
    run.codec = verified.codec_error(s);
    at::Tensor initial = stage.new_flat();
    stage.initialize(initial, job.config.train.seed);
    run.initial = initial.to(at::kDouble);
    const double no_loss = stage.is_last() ? 0 : std::numeric_limits<double>::quiet_NaN();
    for (int64_t step = 0; step < verified.num_steps; ++step) {
      run.samples.push_back(static_cast<double>(verified.step_size(step)));
      run.lr.push_back(verified.lr(step));
      run.own_samples.emplace_back(replicas, 0);
      run.own_losses.emplace_back(replicas, no_loss);
      std::vector<at::Tensor>& gradients = run.gradients.emplace_back();
      for (std::size_t r = 0; r < replicas && verified.leads(); ++r) {
        gradients.push_back(stage.new_flat());
      }
    }
    std::vector<Tensors>& buffers = buffers_.emplace_back();
    for (std::size_t r = 0; r < replicas; ++r) {
      buffers.push_back(stage.new_buffers());
    }
    replica_of_.push_back(
        internal::replica_of_microbatch(job.model(), job.plan, verified.schedule, s));
  }
  check_supported();
}

void RuleOracle::check_supported() const {
  const std::string& rule = job_.plan.rule;
  const auto reject = [&](const std::string& text) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("verify does not support rule {} {}", rule, text))
        .at_key("parallel.rule");
  };
  const RuleOptions& options = runs_.front().options;
  const bool sparse = rule == "slim" || (rule == "gradient-flow" && options.number("density") < 1);
  if (!verified_.is_float64() && (traits_.ordered || sparse)) {
    reject(fmt::format(
        "in float32: rounding hides {}; verify a float64 model, without --as-configured",
        sparse ? "which elements the rule selects" : "the order in which its messages arrived"));
  }
  if (!verified_.is_float64() && rule == "powersgd") {
    reject(
        "in float32: power iteration amplifies rounding errors; verify a float64 model, without "
        "--as-configured");
  }
  const bool reduces_gradients = rule == "pipe-sgd" || rule == "gradient-flow";
  const bool uses_nodes =
      rule == "daso" || (rule == "decentralized" && options.word("topology") == "alternating");
  for (const StageRun& run : runs_) {
    if (std::ranges::any_of(run.layout->slots(), &ParameterSlot::is_copy)) {
      reject("with a weight that is tied across stages; set rule = \"bsp\"");
    }
    if (run.codec.encodings > 0 && !reduces_gradients) {
      reject(
          "with a codec: the error bound is for all-reduced gradients; set codec = \"none\", or "
          "leave out --as-configured");
    }
    if (uses_nodes && options.integer("node_size") == 0 && run.replicas_per_process == 0) {
      reject("on processes with unequal numbers of replicas; set rule.node_size");
    }
  }
}

std::string RuleOracle::text() const {
  return fmt::format("one process, {} following rule {}: {}",
                     counted(job_.plan.max_replicas(), "replica"), law_->rule, law_->text);
}

void RuleOracle::record(const internal::RecordedRun& recorded,
                        const std::vector<NamedTensor>& state) {
  std::map<std::string, at::Tensor> settled;
  for (const NamedTensor& tensor : state) {
    settled[tensor.name] = tensor.tensor;
  }
  for (StageRun& run : runs_) {
    const std::vector<int>& ranks = job_.plan.stages[static_cast<std::size_t>(run.stage)].ranks;
    if (run.layout->slots().empty()) {
      run.after.assign(run.lr.size(), Tensors(ranks.size(), run.initial));
      continue;
    }
    run.after.assign(run.lr.size(), {});
    for (const std::size_t place : internal::by_rank(ranks)) {
      const auto replica = static_cast<int>(place);
      run.calls.push_back(&recorded.calls(run.stage, replica));
      run.last.push_back(recorded.last(run.stage, replica).to(at::kDouble));
      for (std::size_t step = 0; step < run.after.size(); ++step) {
        run.after[step].push_back(
            recorded.after(run.stage, replica).at(static_cast<int64_t>(step)).to(at::kDouble));
      }
    }
    Tensors parameters;
    for (const ParameterSlot& slot : run.layout->slots()) {
      parameters.push_back(settled.at(slot.name));
    }
    run.settled = internal::flat_of(*run.layout, parameters).to(at::kDouble);
  }
}

// Forward and backward of one part through all stages, on the weights of those replicas that run
// it.
void RuleOracle::run_part(int64_t step, int64_t part, const Batch& whole, int64_t place,
                          int64_t size, LossSums& loss) {
  const auto t = static_cast<std::size_t>(step);
  std::vector<WeightViews> views;
  internal::MicrobatchPass pass(microbatch_of(job_.model(), whole, place, size));
  for (std::size_t s = 0; s < runs_.size(); ++s) {
    const std::size_t r = replica_of_[s][static_cast<std::size_t>(part)];
    StageRun& run = runs_[s];
    views.push_back(run.layout->views(run.weights_before(step, static_cast<int>(r)).to(run.dtype)));
    const LayerContext context{.training = true,
                               .seed = job_.config.train.seed,
                               .step = run.first_step + step,
                               .first_place = place,
                               .buffers = buffers_[s][r]};
    LossSums own;
    pass.forward(*run.layout, context, views.back(), own);
    run.own_samples[t][r] += static_cast<double>(size);
    run.own_losses[t][r] += own.loss;
    loss.loss += own.loss;
  }
  for (std::size_t s = runs_.size(); s-- > 0;) {
    const std::size_t r = replica_of_[s][static_cast<std::size_t>(part)];
    const Stage& stage = *runs_[s].layout;
    pass.backward(stage, views[s], stage.views(runs_[s].gradients[t][r]));
  }
}

LossSums RuleOracle::run_step(int64_t step) {
  const Batch whole = verified_.batch(step);
  LossSums loss;
  int64_t place = 0;
  int64_t part = 0;
  for (const int64_t size : microbatch_sizes(job_.model(), verified_.step_size(step),
                                             verified_.schedule.num_microbatches)) {
    if (size > 0) {
      run_part(step, part, whole, place, size, loss);
    }
    place += size;
    ++part;
  }
  for (StageRun& run : runs_) {
    for (at::Tensor& gradient : run.gradients[static_cast<std::size_t>(step)]) {
      gradient = gradient.to(at::kDouble);
    }
  }
  return loss;
}

// Where a rule says that replicas are equal, they are bit for bit.
void RuleOracle::compare_replicas(const StageRun& run, Comparison& compare) const {
  for (int replica = 1; replica < run.num_replicas() && traits_.equal_replicas; ++replica) {
    for (int64_t step = 0; step < run.num_steps(); ++step) {
      compare.flat(step, run.stage, run.layout->slots(), fmt::format("replica {}'s ", replica),
                   " against replica 0's", run.weights_after(step, replica),
                   run.weights_after(step, 0));
    }
  }
}

void RuleOracle::check(const std::vector<LossSums>& losses, Comparison& compare,
                       Comparison& compare_bits) {
  for (int64_t step = 0; step < static_cast<int64_t>(losses.size()); ++step) {
    compare.note(step, job_.plan.num_stages() - 1, job_.model().layers.back()->name(), "loss",
                 internal::relative_difference(losses[static_cast<std::size_t>(step)].loss,
                                               run_step(step).loss));
  }
  for (const StageRun& run : runs_) {
    if (run.layout->slots().empty()) {
      continue;
    }
    internal::Judge judge(run, compare);
    (run.num_replicas() == 1 ? internal::check_alone : law_->check)(run, judge);
    judge.expect_no_more_steps();
    compare_replicas(run, compare_bits);
  }
}

}  // namespace millrace
