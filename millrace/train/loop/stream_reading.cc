#include "millrace/train/loop/stream_reading.h"

#include <algorithm>

#include "millrace/model/graph/converted.h"

namespace millrace {

void check_streamed_batch(const Batch& batch, const Model& model) {
  if (model.converted != nullptr) {
    model.converted->signature.check(batch);
  } else if (!batch.input.defined() || batch.input.dim() == 0 || batch.samples() == 0) {
    throw Error(ErrorCode::kInvalidArgument, "the stream has a batch without samples");
  } else if (std::ranges::any_of(tensors_of(batch), [&](const at::Tensor& tensor) {
               return tensor.dim() == 0 || tensor.size(0) != batch.samples();
             })) {
    throw Error(ErrorCode::kInvalidArgument,
                "the tensors of a batch differ in their number of samples");
  }
}

void read_epoch(SharedEpoch& shared, World& world, const std::function<void()>& read) {
  try {
    read();
  } catch (const RecoverableError&) {
    shared.finish();
    throw;
  }
  shared.finish();
  in_process_0(world, [&shared] { shared.rethrow_failure(); });
}

}  // namespace millrace
