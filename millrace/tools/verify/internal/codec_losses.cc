#include "millrace/tools/verify/internal/codec_losses.h"

#include <string>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/train/membership.h"
#include "millrace/runtime/train/prepare/codec_notes.h"
#include "millrace/tools/verify/internal/verified_run.h"

namespace millrace::internal {
namespace {

// Such as "boundary_codec top-k". Empty if nothing is encoded.
std::string codecs_in_effect(const ResolvedRun& job) {
  std::vector<std::string> names;
  if (!job.predicted.link_codecs.empty()) {
    names.push_back("boundary_codec " + job.config.parallel.boundary_codec);
  }
  if (encodes_gradients(job)) {
    names.push_back("codec " + job.config.parallel.codec);
  }
  return join(names, " and ");
}

ResolvedRun without_codecs(ResolvedRun job, const World* world) {
  job.predicted.link_codecs.clear();
  if (job.reductions != nullptr) {
    job.reductions =
        std::make_shared<Reductions>(job.cluster, job.plan.workers, world->num_processes(), "ring");
  }
  return job;
}

// Each step's mean loss, in process 0.
std::vector<double> train_losses(const ResolvedRun& job, World* world, const VerifyOptions& options,
                                 Callback callback) {
  if (options.membership != nullptr) {
    options.membership->planned(job.plan, job.reductions);
  }
  const Schedule schedule =
      make_schedule(job.plan.schedule, schedule_config(job.plan), job.config.parallel.policy);
  const VerifiedRun run(job, schedule, options.steps, world);
  std::vector<double> losses;
  callback.on_step = [&losses](const StepEvent& event) { losses.push_back(event.loss); };
  Session session(session_setup(job, world));
  session.train(*session.data_mode().source(*job.data().train), run.first_step, run.num_steps,
                callback);
  return losses;
}

}  // namespace

void measure_codec_losses(const RunConfig& config, PrepareOptions preparation,
                          const VerifyOptions& options, const std::shared_ptr<Workload>& workload,
                          VerifyResult& result) {
  if (config.parallel.boundary_codec == "none" &&
      (config.parallel.codec == "none" || preparation.world == nullptr)) {
    return;
  }
  preparation.callback.on_note = {};  // the verified run has given the same ones
  preparation.callback.on_detail = {};
  const ResolvedRun job = prepare(config, preparation, workload);
  const std::string codecs = codecs_in_effect(job);
  if (codecs.empty()) {
    return;
  }
  const Callback callback{
      .on_note = [&result](const std::string& warning) { result.notes.push_back(warning); },
      .on_stall = preparation.callback.on_stall,
      .on_heartbeat = preparation.callback.on_heartbeat};
  World* world = preparation.world;
  result.codec_losses = {
      .codecs = codecs,
      .with = train_losses(job, world, options, callback),
      .without = train_losses(without_codecs(job, world), world, options, callback)};
}

}  // namespace millrace::internal
