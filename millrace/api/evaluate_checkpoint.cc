#include <fmt/format.h>

#include <filesystem>

#include "millrace/api/process_setup.h"
#include "millrace/api/trainer.h"
#include "millrace/config/load.h"
#include "millrace/report/run_folder.h"
#include "millrace/train/training_loop.h"

namespace millrace {
namespace {

// The run folder that `path` is in.
std::filesystem::path run_dir_of(const std::string& path) {
  std::filesystem::path dir = std::filesystem::absolute(path).lexically_normal();
  for (int up = 0; up < 4 && !dir.empty(); ++up, dir = dir.parent_path()) {
    if (std::filesystem::exists(dir / kConfigFile)) {
      return dir;
    }
  }
  throw Error(
      ErrorCode::kBadFile,
      fmt::format("no run folder here or above: expected {} beside checkpoints/", kConfigFile))
      .in_file(path);
}

}  // namespace

CheckpointEvaluation evaluate_checkpoint(const std::string& path) {
  const std::string checkpoint_path = resolve_checkpoint(path);
  const std::filesystem::path dir = run_dir_of(path);
  update_catalog();
  const RunConfig config = read_run_config(dir / kConfigFile, {});
  const LoadedCheckpoint checkpoint = read_checkpoint(checkpoint_path);
  const Workload workload = load_workload(config);
  Session session(session_setup(workload.model, plan_from(read_document(dir / kPlanFile)), config));
  load_into(checkpoint, session);
  const LossSums sums = session.evaluate(*workload.data.test, config.train.batch);
  return {checkpoint_path,
          eval_event(sums, workload.model, checkpoint.manifest.epoch, checkpoint.manifest.step)};
}

}  // namespace millrace
