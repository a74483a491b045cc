#include "millrace/call/call.h"

#include <algorithm>
#include <numeric>

#include "millrace/model/convert/converted.h"

namespace millrace {

Call::Call(std::shared_ptr<const CallProgram> called, StateDict model_tensors,
           const Tensors& inputs, const std::vector<int64_t>& sizes, uint64_t draw_seed)
    : program(std::move(called)), tensors(std::move(model_tensors)), seed(draw_seed) {
  const Batch whole = batch_of(inputs);
  program->model().converted->signature.check(whole);
  if (std::ssize(sizes) != program->num_microbatches() || std::ranges::min(sizes) < 0 ||
      std::reduce(sizes.begin(), sizes.end()) != whole.samples()) {
    throw Error(ErrorCode::kInvalidArgument, "the microbatches do not add up to the batch");
  }
  const CallProgram::Binding binding(*program, tensors);
  int64_t first = 0;
  for (const int64_t samples : sizes) {
    microbatches.push_back(
        {first, samples,
         samples > 0 ? microbatch_of(program->model(), whole, first, samples) : Batch{}});
    first += samples;
  }
  for (const int rank : program->ranks()) {
    for (const auto& [index, own] : program->stages_of(rank)) {
      for (const int64_t microbatch : own.microbatches) {
        CallSlot& slot = slots[{index, microbatch}];
        slot.inputs.resize(own.stage.inputs().size());
        slot.input_gradients.resize(own.stage.inputs().size());
        slot.outputs.resize(own.stage.outputs().size());
      }
    }
  }
}

}  // namespace millrace
