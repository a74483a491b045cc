// What a TrainingLoop trains in place of its run's model: other graphs for the same weights, or the
// caller's ExternalModel.
#include <algorithm>
#include <cmath>

#include "millrace/methods/ppll/torch/local_learning.h"
#include "millrace/model/graph/converted.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/loop/pausing_stream.h"
#include "millrace/train/loop/training_loop.h"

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
  insert_local_heads(*model, original.converted->local_heads);
  model->kernels = original.kernels;
  model->out_of_core = original.out_of_core;
  model->tuning = original.tuning;
  return model;
}

}  // namespace

void TrainingLoop::set_training_graphs(const std::string& manifest, const StateDict& tensors) {
  const auto known = std::ranges::find(variants_, manifest, &Variant::manifest);
  Variant variant = known != variants_.end()
                        ? *known
                        : Variant{manifest, read_variant(run_.model(), manifest, tensors)};
  session_->use_model(*variant.model);
  if (known != variants_.end()) {
    variants_.erase(known);
  } else if (variants_.size() == kMaxVariants) {
    variants_.erase(variants_.begin());
  }
  variants_.push_back(std::move(variant));
}

bool TrainingLoop::proceeds(BatchStream& stream) {
  bool goes_on = false;
  if (auto* pausing = dynamic_cast<PausingStream*>(&stream);
      session_->all_reduce_or(pausing != nullptr)) {
    run_callbacks([&] { goes_on = pausing != nullptr && pausing->proceed(); });
  }
  return session_->all_reduce_or(goes_on);
}

StepEvent TrainingLoop::run_external_step() {
  seal_checkpoints();
  const double lr_scale = lr_schedule().at(position_.step) / run_.config.train.lr;
  StepEvent event;
  in_process_0(session_->world(), [&] { event = control_.external.step(lr_scale); });
  event.step = position_.step + 1;
  event.epoch = position_.epoch;
  event.step_in_epoch = position_.step_in_epoch + 1;
  event.steps_in_epoch = position_.steps_per_epoch;
  // The mean over no targets is NaN, which is no divergence.
  event.loss_sum = std::isnan(event.loss) ? 0 : event.loss * static_cast<double>(event.samples);
  return event;
}

}  // namespace millrace
