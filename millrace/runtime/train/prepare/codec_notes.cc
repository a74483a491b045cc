#include "millrace/runtime/train/prepare/codec_notes.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/text.h"
#include "millrace/planning/collective/boundary_codec.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace::internal {
namespace {

bool has_replicas_across_processes(const ResolvedRun& run) {
  const std::vector<int>& process_of = run.simulated_as.node_of_rank;
  for (int part = 0; part < run.plan.split_parts; ++part) {
    const Plan plan = plan_of_part(run.plan, part);
    for (const PlanStage& stage : plan.stages) {
      if (std::ranges::any_of(stage.ranks, [&](int rank) {
            return process_of.at(rank) != process_of.at(stage.ranks.front());
          })) {
        return true;
      }
    }
  }
  return false;
}

// Empty if some all-reduce can use [parallel] codec.
std::string why_no_gradient_is_encoded(const ResolvedRun& run) {
  if (run.reductions == nullptr) {
    return "the ranks of one process reduce in shared memory";
  }
  if (!has_replicas_across_processes(run)) {
    return "no stage has replicas in different processes";
  }
  return run.plan.shard == Shard::kNothing ? "" : "ZeRO always sends float32";
}

// The parts of a split layer sum too.
bool sums_between_processes(const ResolvedRun& run) {
  return run.reductions != nullptr &&
         (run.plan.split_parts > 1 || has_replicas_across_processes(run));
}

std::string boundary_codec_note(const std::string& name, const LinkCodecs& link_codecs) {
  if (link_codecs.empty()) {
    return fmt::format("boundary_codec {} has no effect: no stage sends to another rank", name);
  }
  std::vector<std::string> links;
  for (const auto& [link, codec] : link_codecs) {
    links.push_back(fmt::format("{:.3g}x between stages {} and {}", compression_ratio(*codec),
                                link.from, link.to));
  }
  return fmt::format("boundary_codec {} compresses activations and their gradients {}", name,
                     join(links, ", "));
}

}  // namespace

bool encodes_gradients(const ResolvedRun& run) {
  return run.config.parallel.codec != "none" && why_no_gradient_is_encoded(run).empty();
}

std::vector<std::string> codec_notes(const ResolvedRun& run) {
  const ParallelConfig& config = run.config.parallel;
  const bool compresses_boundaries = boundary_codec_of(config).compresses();
  std::vector<std::string> notes;
  if (const std::string reason = config.codec == "none" ? "" : why_no_gradient_is_encoded(run);
      !reason.empty()) {
    const bool could_compress = run.plan.num_stages() > 1 && !compresses_boundaries &&
                                find_planning_mode(run.config) == nullptr;
    notes.push_back(fmt::format(
        "codec {} has no effect: {}{}", config.codec, reason,
        could_compress ? "; to compress what stages send each other, set boundary_codec" : ""));
  }
  const bool names_collective = config.collective != "auto" && config.collective != "fastest";
  if (names_collective && !sums_between_processes(run)) {
    notes.push_back(fmt::format("collective {} has no effect: {}", config.collective,
                                why_no_gradient_is_encoded(run)));
  }
  if (run.emulation && run.plan.max_replicas() > 1 &&
      (names_collective || config.codec != "none")) {
    notes.emplace_back(
        "collective and codec do not change emulated times: every all-reduce lasts as long as an "
        "uncompressed ring");
  }
  if (compresses_boundaries) {
    notes.push_back(boundary_codec_note(config.boundary_codec, run.predicted.link_codecs));
  }
  return notes;
}

}  // namespace millrace::internal
