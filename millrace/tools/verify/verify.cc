#include "millrace/tools/verify/verify.h"

#include <ATen/Parallel.h>
#include <fmt/format.h>

#include <algorithm>
#include <future>
#include <utility>

#include "millrace/comm/world_collectives.h"
#include "millrace/model/device.h"
#include "millrace/model/float32_mode.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/membership.h"
#include "millrace/runtime/train/prepare/memory_limits.h"
#include "millrace/runtime/train/session.h"
#include "millrace/tools/verify/comparison.h"
#include "millrace/tools/verify/internal/codec_losses.h"
#include "millrace/tools/verify/internal/compare_steps.h"
#include "millrace/tools/verify/internal/coverage.h"
#include "millrace/tools/verify/internal/faults.h"
#include "millrace/tools/verify/internal/gradient_check.h"
#include "millrace/tools/verify/internal/verified_run.h"
#include "millrace/tools/verify/recorded_run.h"
#include "millrace/tools/verify/rule_oracle.h"

namespace millrace {
namespace {

using internal::VerifiedRun;

void check_supported(const VerifiedRun& run) {
  const ResolvedRun& job = run.job;
  if (run.hooks.check_supported != nullptr) {
    run.hooks.check_supported(run);
  }
  if (job.config.parallel.deal == "on-demand") {
    throw Error(ErrorCode::kUnsupported,
                "verify does not support dynamic load balancing (deal = \"on-demand\"); set deal "
                "= \"fixed\"")
        .at_key("parallel.deal");
  }
  if (run.needs_rule_oracle() && job.plan.split_parts > 1) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("verify supports tensor parallelism only with rule bsp, found rule "
                            "{}; set rule = \"bsp\", or split = \"none\"",
                            job.plan.rule))
        .at_key("parallel.rule");
  }
  if (run.needs_rule_oracle() && !run.schedule.flush) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("verify supports rule {} only under schedules with a flush, and {} "
                            "has none; set schedule = \"1f1b\", or rule = \"bsp\"",
                            job.plan.rule, run.schedule.name))
        .at_key("parallel.rule");
  }
}

// Collective: the peak memory of every rank that holds a stage.
std::vector<VerifiedMemory> gather_memory(const VerifiedRun& run, const Session& session) {
  const Plan& plan = run.job.plan;
  std::vector<VerifiedMemory> own;
  for (const int rank : session.world().local_ranks()) {
    if (plan.stages_of_rank(rank).empty()) {
      continue;
    }
    const MemoryUse peak = session.ranks().worker(rank).peak_memory();
    VerifiedMemory memory{};
    memory.rank = rank;
    memory.measured.weight_bytes = peak.weight_bytes;
    memory.measured.gradient_bytes = peak.gradient_bytes;
    memory.measured.optimizer_bytes = peak.optimizer_bytes;
    memory.measured.stash_bytes = session.ranks().worker(rank).peak_stash_bytes();
    own.push_back(memory);
  }
  std::vector<VerifiedMemory> all;
  for (const std::vector<VerifiedMemory>& of_process : all_gather(run.world, own, kPatienceS)) {
    for (VerifiedMemory memory : of_process) {
      memory.predicted = run.job.predicted.ranks.at(static_cast<std::size_t>(memory.rank)).memory;
      // Frozen weights, boundary tensors and the workspace are not measured.
      memory.predicted.weight_bytes -= internal::predicted_frozen_bytes(run.job, memory.rank);
      memory.predicted.border_bytes = 0;
      memory.predicted.workspace_bytes = 0;
      all.push_back(memory);
    }
  }
  return all;
}

// Trains the verified steps on the real runtime, and compares them in process 0.
class Verification {
 public:
  Verification(const VerifiedRun& run, VerifyResult& result)
      : run_(run), result_(result), recording_(!run.is_float64()) {
    if (run.needs_rule_oracle()) {
      rule_oracle_.emplace(run);
    }
  }

  void train(const VerifyOptions& options, const Callback& callback) {
    SessionSetup setup = session_setup(run_.job, run_.world);
    internal::inject_fault(options, setup);
    setup.measures_stash = true;
    Session session(setup);
    const Callback hooks{
        .on_step =
            [this](const StepEvent& event) {
              losses_.push_back({.loss = event.loss_sum, .samples = event.samples});
            },
        .on_stall = callback.on_stall,
        .on_heartbeat = callback.on_heartbeat};
    const int64_t done = session.train(*session.data_mode().source(*run_.job.data().train),
                                       run_.first_step, run_.num_steps, hooks, &recording_);
    MILLRACE_CHECK(done == run_.num_steps, "the run did fewer steps than requested");
    result_.memory = gather_memory(run_, session);
    std::vector<NamedTensor> state;
    if (rule_oracle_) {
      state = session.state().gather();
      record_last_weights(session);
    }
    if (run_.world != nullptr) {
      recording_.gather(*run_.world);
    }
    if (rule_oracle_ && run_.leads()) {
      rule_oracle_->record(recording_, state);
    }
  }

  void compare() {
    result_.scale = scale_text();
    if (!rule_oracle_) {
      internal::compare_steps(run_, recording_, losses_, result_);
      return;
    }
    result_.oracle = rule_oracle_->text();
    result_.tolerance = run_.tolerance();
    internal::Comparison within_tolerance(result_, result_.tolerance);
    internal::Comparison bitwise(result_, 0.0);
    rule_oracle_->check(losses_, within_tolerance, bitwise);
  }

 private:
  const char* scale_text() const {
    if (run_.is_float64()) {
      return run_.has_own_reference() ? "a layer's largest gradient or a tensor's largest weight"
                                      : "the largest value of a tensor";
    }
    return rule_oracle_ ? "a layer's largest gradient or weight"
                        : "a layer's largest gradient or update";
  }

  void record_last_weights(Session& session) {
    for (int s = 0; s < run_.job.plan.num_stages(); ++s) {
      const std::vector<int>& ranks = run_.job.plan.stages[static_cast<std::size_t>(s)].ranks;
      for (int replica = 0; replica < std::ssize(ranks); ++replica) {
        const int rank = ranks[static_cast<std::size_t>(replica)];
        if (session.world().process_of(rank) == session.world().process()) {
          recording_.set_last(s, replica,
                              on_host(session.ranks().held(s, replica).versions.newest()));
        }
      }
    }
  }

  const VerifiedRun& run_;
  VerifyResult& result_;
  internal::RecordedRun recording_;
  std::optional<RuleOracle> rule_oracle_;
  std::vector<LossSums> losses_;  // by step, in process 0
};

// Finite differences need float64, so a run in float32 builds its model again if it `may_reload`.
void check_backward(const VerifiedRun& run, bool may_reload, VerifyResult& result) {
  const auto skip = [&](const std::string& reason) {
    result.not_covered.push_back("backward passes by finite differences: " + reason);
  };
  const auto check = [&](const Model& model) {
    if (model.dtype() != at::kDouble) {
      skip("they need float64, and the model is float32 only");
      return;
    }
    const int64_t count = std::min(run.step_size(0), internal::kGradientCheckSamples);
    Batch batch =
        microbatch_of(model, run.data().get(run.indices(0), count, at::kDouble), 0, count);
    if (run.hooks.complete_batch != nullptr) {
      run.hooks.complete_batch(batch, count);
    }
    internal::check_gradients(model, batch, run.job.config.train.seed, run.layers, result);
  };
  if (run.job.config.emulates_model()) {
    skip("the emulated layers are placeholders");
  } else if (run.job.model().converted != nullptr) {
    skip("those of a converted model come from PyTorch's autograd");
  } else if (run.is_float64() || !may_reload) {
    check(run.job.model());
  } else {
    RunConfig config = run.job.config;
    config.train.dtype = "float64";
    try {
      check(load_workload(config).model);
    } catch (const std::exception& error) {
      const std::string text = error.what();
      skip("the model fails in float64: " + text.substr(0, text.find('\n')));
    }
  }
}

}  // namespace

Break parse_break(const std::string& name) {
  if (name == "stash") {
    return Break::kStash;
  }
  if (name == "scale") {
    return Break::kScale;
  }
  throw Error(ErrorCode::kInvalidArgument,
              "--break " + name +
                  ": expected `stash` (policy latest) or `scale` (gradients divided "
                  "once too often)");
}

VerifyResult verify(const RunConfig& config, const PrepareOptions& prepare_options,
                    const VerifyOptions& options, const std::shared_ptr<Workload>& workload) {
  if (options.steps < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("--steps {}: expected at least 1", options.steps));
  }
  if (options.fault == Break::kStash && options.steps < 2) {
    throw Error(ErrorCode::kInvalidArgument,
                "--break stash takes effect from the second step on; use --steps 2 or more");
  }
  const ExactFloat32 exact;
  RunConfig verified = config;
  verified.train.precision = Precision::kFull;
  // The error of a compressed activation has no useful bound after the layers that follow.
  verified.parallel.boundary_codec = "none";
  verified.parallel.boundary_ratio.reset();
  // As the references, whose bits are compared.
  verified.parallel.threads = 1;
  verified.parallel.auto_workers = false;
  if (verified.parallel.collective == "auto") {
    verified.parallel.collective = "fastest";  // ZeRO then sums in rank order
  }
  if (!options.as_configured) {
    verified.train.dtype = "float64";
    verified.parallel.codec = "none";
    verified.parallel.codec_options = {};
  }
  PrepareOptions preparation = prepare_options;
  preparation.world = options.membership != nullptr ? options.membership->joined() : nullptr;
  ResolvedRun job = prepare(verified, preparation, workload);
  const Schedule schedule =
      make_schedule(job.plan.schedule, schedule_config(job.plan), job.config.parallel.policy);
  VerifyResult result;
  internal::prepare_fault(options.fault, schedule, job, result.notes);
  if (options.membership != nullptr) {
    options.membership->planned(job.plan, job.reductions);
  }

  const VerifiedRun run(job, schedule, options.steps, preparation.world);
  check_supported(run);
  result.steps = run.num_steps;
  Verification verification(run, result);
  verification.train(options, prepare_options.callback);
  if (run.leads()) {
    // On a thread of its own, so that the caller's number of intra-op threads stays as it is.
    std::async(std::launch::async, [&] {
      at::set_num_threads(1);
      verification.compare();
      internal::describe_coverage(run, config, options, result);
      if (options.check_backward) {
        check_backward(run, options.as_configured && workload == nullptr, result);
      }
    }).get();
  }
  result.equal = broadcast(run.world, !result.first_difference.has_value(), kPatienceS);
  internal::measure_codec_losses(config, preparation, options, workload, result);
  return result;
}

}  // namespace millrace
