#include "millrace/runtime/worker/internal/slot_operations.h"

#include <utility>

#include "millrace/runtime/operations.h"

namespace millrace::internal {
namespace {

Tensors boundary_of_pass(const Slot& slot, ActionKind pass, bool before) {
  Tensors tensors;
  if (pass == ActionKind::kForward) {
    tensors = before ? slot.inputs : slot.outputs;
  } else if (pass != ActionKind::kWeightGradient && !before) {
    tensors = slot.input_gradients;
  } else if (pass != ActionKind::kWeightGradient) {
    for (const BorderGradient& gradient : slot.gradients) {
      tensors.push_back(gradient.tensor);
    }
  }
  std::erase_if(tensors, [](const at::Tensor& tensor) { return !tensor.defined(); });
  return tensors;
}

std::vector<at::Tensor*> saved_in_slot(Slot& slot) {
  std::vector<at::Tensor*> saved;
  const auto add = [&saved](Tensors& tensors) {
    for (at::Tensor& tensor : tensors) {
      if (tensor.defined()) {
        saved.push_back(&tensor);
      }
    }
  };
  add(slot.inputs);  // kept for recomputation
  add(slot.stash.loss_gradients);
  for (std::vector<Tensors>* layers : {&slot.stash.saved, &slot.stash.kept}) {
    for (Tensors& tensors : *layers) {
      add(tensors);
    }
  }
  return saved;
}

void run_slot_operations(ActionKind pass, bool before, int stage, Slot& slot,
                         const SegmentContext& context) {
  const LoweredSchedule& lowered = context.segment().schedule->lowered;
  for (const ScheduleOperation& operation : lowered.operations) {
    if (operation.pass != pass || operation.before != before || slot.samples == 0) {
      continue;
    }
    const int64_t index = context.feed_index(stage, slot.microbatch);
    const OperationCall call{.pass = pass,
                             .before = before,
                             .stage = stage,
                             .step = context.segment().first_step + context.step_of(index),
                             .microbatch = index % lowered.microbatches_per_step,
                             .boundary = boundary_of_pass(slot, pass, before),
                             .saved = saved_in_slot(slot)};
    if (OperationCleanup cleanup = find_operation(operation.name).run(call)) {
      slot.cleanups.push_back(std::move(cleanup));
    }
  }
}

void run_slot_cleanups(Slot& slot) {
  for (; !slot.cleanups.empty(); slot.cleanups.pop_back()) {
    slot.cleanups.back()();
  }
}

}  // namespace

void operations_before(ActionKind pass, int stage, Slot& slot, const SegmentContext& context) {
  run_slot_cleanups(slot);
  run_slot_operations(pass, /*before=*/true, stage, slot, context);
  run_slot_cleanups(slot);
}

void operations_after(ActionKind pass, int stage, Slot& slot, const SegmentContext& context) {
  run_slot_operations(pass, /*before=*/false, stage, slot, context);
}

}  // namespace millrace::internal
