#include "millrace/runtime/call/internal/weight_stream.h"

#include <c10/core/StreamGuard.h>

#include <algorithm>
#include <initializer_list>
#include <utility>

#include "millrace/model/mapped_tensor.h"

namespace millrace::internal {
namespace {

// Of a table, the pass itself reads the few rows that it needs.
void read_weights(const CallStage& stage) {
  for (const FrozenTensor& weight : stage.streamed) {
    if (!weight.is_table) {
      load_pages(weight.stored);
    }
  }
}

// The copies start after all that `computing` has queued, so they may reuse the memory of dropped
// ones, and are complete when this returns.
void copy_weights(const CallStage& stage, const DeviceStream& loading, c10::Stream computing) {
  const c10::StreamGuard guard(computing);
  loading.run([&stage] {
    for (const FrozenTensor& weight : stage.streamed) {
      load_pages(weight.stored);
      stage.stage.store().queue_constant(weight.stored);
      release_pages(weight.stored);
    }
  });
}

// Drops the stage's weights, except those that the `needed` stages read too. These may be null.
void drop_weights(const CallStage& stage, std::initializer_list<const CallStage*> needed) {
  if (std::ranges::count(needed, &stage) > 0) {
    return;
  }
  if (!stage.stage.store().device().is_cpu()) {
    stage.stage.store().release_constants();
    return;
  }
  for (const FrozenTensor& weight : stage.streamed) {
    const auto is_it = [&weight](const FrozenTensor& other) {
      return other.stored.is_same(weight.stored) && !other.is_table;
    };
    const auto reads_it = [&is_it](const CallStage* other) {
      return other != nullptr && std::ranges::any_of(other->streamed, is_it);
    };
    if (std::ranges::none_of(needed, reads_it)) {
      release_pages(weight.stored);
    }
  }
}

}  // namespace

WeightStream::WeightStream(std::vector<const CallStage*> visits, const DeviceStream& loading)
    : visits_(std::move(visits)), loading_(loading) {
  start_loading();
}

WeightStream::~WeightStream() {
  if (loaded_.valid()) {
    loaded_.wait();
  }
  for (const CallStage* stage : {visit(next_ - 1), visit(next_)}) {
    if (stage != nullptr) {
      drop_weights(*stage, {});
    }
  }
}

bool WeightStream::enter(const CallStage& stage) {
  if (visit(next_) != &stage) {
    return false;
  }
  loaded_.get();
  if (next_ > 0) {
    drop_weights(*visit(next_ - 1), {&stage, visit(next_ + 1)});
  }
  ++next_;
  start_loading();
  return true;
}

void WeightStream::start_loading() {
  const CallStage* stage = visit(next_);
  if (stage == nullptr) {
    return;
  }
  if (const at::Device device = loading_.device(); device.is_cpu()) {
    loaded_ = std::async(std::launch::async, [stage] { read_weights(*stage); });
  } else {
    const c10::Stream computing = current_stream_on(device);
    loaded_ = std::async(std::launch::async,
                         [this, stage, computing] { copy_weights(*stage, loading_, computing); });
  }
}

}  // namespace millrace::internal
