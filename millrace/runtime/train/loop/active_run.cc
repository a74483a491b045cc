#include "millrace/runtime/train/loop/active_run.h"

#include <algorithm>

#include "millrace/base/heap.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/kernel_settings.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/state/checkpointing.h"
#include "millrace/runtime/train/steps/caller_steps.h"
#include "millrace/runtime/train/steps/session_steps.h"

namespace millrace {
namespace {

constexpr std::size_t kMaxVariants = 16;

std::shared_ptr<const Model> read_variant(const Model& original, const std::string& manifest,
                                          StateDict tensors) {
  // Writes to frozen weights reach only the original's tensors.
  for (const auto& [name, tensor] : original.converted->tensors) {
    tensors[name] = tensor.value;
  }
  auto model = std::make_shared<Model>(
      converted_model(parse_json(manifest, "the converted model"), tensors));
  original.converted->repeat_rewrites(*model);
  set_kernel_settings(*model, original);
  return model;
}

}  // namespace

ActiveRun::ActiveRun(ResolvedRun run, World* processes, const RunControl& control)
    : run_(std::move(run)), world_(processes), control_(control) {
  start_run();
}

Session& ActiveRun::session() const {
  if (session_ == nullptr) {
    throw RecoverableError(Error(ErrorCode::kUnsupported, "this needs a model on the workers"));
  }
  return *session_;
}

bool ActiveRun::in_any_process(bool flag) const { return any_process(world(), flag, kPatienceS); }

void ActiveRun::set_training_graphs(const std::string& manifest, const StateDict& tensors) {
  const auto known = std::ranges::find(variants_, manifest, &Variant::manifest);
  Variant variant = known != variants_.end()
                        ? *known
                        : Variant{manifest, read_variant(run_.model(), manifest, tensors)};
  session().use_model(*variant.model);
  if (known != variants_.end()) {
    variants_.erase(known);
  } else if (variants_.size() == kMaxVariants) {
    variants_.erase(variants_.begin());
  }
  variants_.push_back(std::move(variant));
}

void ActiveRun::replace(const std::function<ResolvedRun()>& prepare) {
  const LossScale loss_scale = session_ != nullptr ? session_->loss_scale() : LossScale();
  const RunPosition reached = position();
  RunIdentity before = run_.identity;
  end_session();
  variants_.clear();
  run_ = prepare();
  std::erase_if(before.values, [](const auto& entry) {
    return !entry.first.starts_with("stream.") && !entry.first.starts_with("run.");
  });
  run_.identity.values.merge(before.values);
  start_run();
  if (session_ != nullptr) {
    session_->set_loss_scale(loss_scale);
  }
  progress_.move_to(reached);
}

void ActiveRun::start_run() {
  if (control_.external) {
    backend_ = std::make_unique<CallerSteps>(*control_.external, run_);
  } else {
    start_session(session_setup(run_, world_));
    run_.prepared_data.reset();  // the session keeps what it needs
    session_->state().load(run_.workload->initial);
    release_mapped_memory();  // frozen weights of other ranks' layers, which the profiler has read
  }
  progress_.set_steps_per_epoch(streamed() ? 0 : source_->steps_per_epoch());
}

void ActiveRun::end_session() {
  backend_.reset();
  session_.reset();
}

void ActiveRun::start_session(SessionSetup setup) {
  setup.recovers = control_.recovers;
  source_.reset();  // it may hold data of the previous session
  session_ = std::make_unique<Session>(setup);
  backend_ = std::make_unique<SessionSteps>(*session_);
  if (!variants_.empty()) {
    session_->use_model(model());
  }
  if (!streamed()) {
    source_ = session_->data_mode().source(*run_.data().train);
  }
}

void ActiveRun::restart_session(const SessionSetup& setup, std::vector<StatePiece> state) {
  const TransientMemory transient;
  const LossScale loss_scale = session_->loss_scale();
  end_session();
  release_cached_memory(compute_device(setup.train.device, 0));  // of all devices
  start_session(setup);
  session_->set_loss_scale(loss_scale);
  load_pieces(*session_, std::move(state));
}

}  // namespace millrace
