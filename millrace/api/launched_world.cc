#include "millrace/api/launched_world.h"

#include <algorithm>
#include <cstdlib>

#include "millrace/api/internal/checkpoint_agreement.h"
#include "millrace/api/internal/run_setup.h"
#include "millrace/base/file.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/gpu_defaults.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/core/report/output.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/membership.h"
#include "millrace/runtime/train/state/weight_files.h"

namespace millrace {

LaunchedWorld::LaunchedWorld(const RunConfig& config, const std::string& backend)
    : place_(find_run_world(backend, config)),
      parallel_(internal::with_workers_of(place_, config).parallel),
      membership_(std::make_shared<Membership>(place_)) {
  MILLRACE_CHECK(place_.num_processes > 1, "no launcher has started this process");
}

LaunchedWorld::~LaunchedWorld() = default;

template <typename Work>
auto LaunchedWorld::or_abort(const Work& work) {
  try {
    return work();
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    abort(error);
    throw Error(error);
  }
}

std::vector<std::string> LaunchedWorld::exchange_status(const std::string& status,
                                                        const std::function<bool()>& should_stop) {
  return membership_->exchange_status(status, parallel_.timeout().seconds, [&should_stop] {
    if (should_stop()) {
      throw Error(ErrorCode::kInterrupted, "stopped waiting for the other processes");
    }
  });
}

double LaunchedWorld::join_timeout_s() const {
  return std::max(parallel_.timeout().seconds, place_.join_timeout_s);
}

void LaunchedWorld::join() {
  or_abort([this] {
    membership_->join(parallel_, parallel_.timeout(), "");
    membership_->at(JobPhase::kPreparing);
  });
}

std::optional<SharedCheckpoint> LaunchedWorld::find_checkpoint(const std::string& run_dir,
                                                               const std::string& resume) {
  return or_abort([&]() -> std::optional<SharedCheckpoint> {
    World& world = *membership_->world();
    const auto [own_path, note] =
        internal::agree_on_checkpoint(world, run_dir, resume, place_.attempt.restarts > 0);
    const std::string manifest = millrace::broadcast(
        world, world.leads() && !own_path.empty() ? read_file(own_path + "/" + kManifestFile) : "",
        kPatienceS);
    if (manifest.empty()) {
      return std::nullopt;
    }
    return SharedCheckpoint{manifest, own_path, !any_process(world, own_path.empty(), kPatienceS),
                            note};
  });
}

StateDict LaunchedWorld::broadcast(const StateDict& tensors) {
  return or_abort([&] { return broadcast_tensors(*membership_->world(), tensors); });
}

void LaunchedWorld::check_weights(const StateDict& weights) {
  StateDict read = weights;
  std::erase_if(read, [](const auto& each) { return is_mapped(each.second); });
  or_abort([&] { check_same_weights(*membership_->world(), read); });
}

void LaunchedWorld::close() { membership_->leave(); }

void LaunchedWorld::abort(const Error& error) { membership_->fail(error); }

bool LaunchedWorld::is_on_one_host() const {
  return runs_on_one_host(place_, std::getenv).value_or(false);
}

}  // namespace millrace
