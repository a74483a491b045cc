#include "millrace/runtime/stage/batch_norm_group.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/ops/sync_batch_norm.h"

namespace millrace {
namespace {

constexpr uint8_t kBatchNormMessage = 122;

}  // namespace

bool can_share_statistics(const Model& model) {
  const auto can_share = [](const LayerPtr& layer) {
    return !layer->mixes_samples() || std::string_view(layer->kind()) == "batch_norm2d" ||
           dynamic_cast<const GraphLayer*>(layer.get()) != nullptr;
  };
  return model.mixes_samples() &&
         (model.converted != nullptr || std::ranges::all_of(model.layers, can_share));
}

bool synchronizes_batch_norm(const Model& model, const LoweredSchedule& schedule,
                             const std::string& rule, const std::string& batch_norm) {
  const auto runs_one_microbatch = [&schedule](const ActionList& actions) {
    std::set<int64_t> parts;
    for (const Action& action : actions) {
      if (action.kind == ActionKind::kForward) {
        parts.insert(action.first % schedule.microbatches_per_step);
        parts.insert(action.last % schedule.microbatches_per_step);
      }
    }
    return parts.size() <= 1;
  };
  return can_share_statistics(model) && batch_norm != "per_replica" && rule == "bsp" &&
         schedule.flush && schedule.microbatches_per_step > 1 &&
         std::ranges::all_of(schedule.ranks, runs_one_microbatch);
}

BatchNormGroup::BatchNormGroup(Communicator& communicator, std::vector<int> ranks, int stage,
                               BatchNormRounds* rounds)
    : communicator_(&communicator),
      ranks_(std::move(ranks)),
      tag_{.kind = kBatchNormMessage, .stage = stage},
      rounds_(rounds) {}

void BatchNormGroup::run(const std::function<void()>& pass) {
  if (!is_shared()) {
    pass();
    return;
  }
  drain();
  if (rounds_ == nullptr) {
    computing_.insert(ranks_.begin(), ranks_.end());
    computing_.erase(communicator_->rank());
  }
  const SyncBatchNormGuard guard([this](const at::Tensor& own) {
    if (rounds_ != nullptr) {
      return rounds_->gather(own);
    }
    send_to_others(own);
    return receive_round(own);
  });
  try {
    pass();
  } catch (...) {
    end_pass();
    throw;
  }
  end_pass();
}

void BatchNormGroup::end_pass() { rounds_ != nullptr ? rounds_->end_pass() : send_to_others({}); }

void BatchNormGroup::skip() {
  run([] {});
}

void BatchNormGroup::drain() {
  if (rounds_ != nullptr) {
    rounds_->drain();
  }
  while (!computing_.empty()) {
    receive_round({});
  }
}

// Messages with one sender and tag arrive in order.
void BatchNormGroup::send_to_others(const at::Tensor& tensor) {
  for (const int rank : ranks_) {
    if (rank != communicator_->rank()) {
      communicator_->send(rank, tag_, tensor);
    }
  }
}

Tensors BatchNormGroup::receive_round(const at::Tensor& own) {
  Tensors all;
  for (const int rank : ranks_) {
    if (rank == communicator_->rank()) {
      all.push_back(own);
    } else if (computing_.contains(rank)) {
      if (at::Tensor next = communicator_->receive(rank, tag_, nullptr, nullptr); next.defined()) {
        all.push_back(next.cpu());
      } else {
        computing_.erase(rank);
      }
    }
  }
  return all;
}

}  // namespace millrace
