#include "millrace/call/runner.h"

#include <ATen/Parallel.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <exception>
#include <utility>

#include "millrace/call/internal/rank_pass.h"
#include "millrace/runtime/pooled_tensors.h"

namespace millrace {
namespace {

// Moves the model's outputs and the gradients of its inputs out of a slot.
void collect_slot(const Stage& stage, int64_t microbatch, CallSlot& slot, CallResult& result) {
  for (at::Tensor& output : slot.outputs) {
    if (stage.is_last() && output.defined()) {
      // It may be a constant itself, which is unbound after the phase.
      result.outputs[microbatch].push_back(std::exchange(output, {}).detach());
    }
  }
  for (std::size_t i = 0; i < stage.inputs().size(); ++i) {
    const at::Tensor gradient = std::exchange(slot.input_gradients[i], {});
    if (stage.inputs()[i].producer == kModelInput && gradient.defined()) {
      at::Tensor& sum = result.input_gradients[{stage.inputs()[i].output, microbatch}];
      sum = sum.defined() ? sum.add(gradient) : gradient;
    }
  }
}

}  // namespace

CallRunner::CallRunner(World& world) : world_(world) {
  for (const int rank : world.local_ranks()) {
    communicators_[rank] = world.communicator(rank);
  }
}

void CallRunner::run_on(const std::vector<int>& ranks, const std::function<void(int)>& work) {
  team_.run(
      ranks, [this](const Error& cause) { world_.abort(cause); },
      [&](int rank) {
        const c10::OptionalStreamGuard guard(stream_);
        work(rank);
      });
}

CallResult CallRunner::run(Call& call, CallPhase phase, const std::vector<Tensors>& gradients) {
  const CallProgram& program = *call.program;
  const CallProgram::Binding binding(program, call.tensors);
  stream_.reset();
  if (const at::Device device = program.device(); !device.is_cpu()) {
    stream_ = c10::impl::VirtualGuardImpl(device.type()).getStream(device);
  }
  std::map<int, internal::RankPass> passes;
  for (const int rank : program.ranks()) {
    passes.try_emplace(rank, call, phase, gradients, *communicators_.at(rank));
  }
  at::get_num_threads();  // settles the caller's count before the ranks change the default
  team_.set_threads(program.plan().threads, {});
  run_on(program.ranks(), [&passes](int rank) {
    const PooledTensors pooled(pool_of_rank());
    passes.at(rank).run();
  });

  CallResult result;
  std::map<std::string, Tensors> copies;
  for (const auto& [rank, pass] : passes) {
    if (pass.failure()) {
      std::rethrow_exception(pass.failure());
    }
    for (const auto& [name, sum] : pass.sums()) {
      copies[name].push_back(sum);
    }
    for (const auto& [index, own] : program.stages_of(rank)) {
      for (const int64_t microbatch : own.microbatches) {
        collect_slot(own.stage, microbatch, call.slots.at({index, microbatch}), result);
      }
    }
  }
  result.weight_gradients = add_copies(program.ranks(), copies);
  return result;
}

// Into each weight's first copy, in rank order. Every rank adds its share of the elements.
StateDict CallRunner::add_copies(const std::vector<int>& ranks,
                                 const std::map<std::string, Tensors>& copies) {
  const auto add_share = [&](int rank) {
    const auto place = static_cast<int>(std::ranges::find(ranks, rank) - ranks.begin());
    for (const auto& [name, sums] : copies) {
      const RowRange own = rows_of_part(sums[0].numel(), place, static_cast<int>(ranks.size()));
      const auto share = [&own](const at::Tensor& sum) {
        return sum.view({sum.numel()}).slice(0, own.begin, own.end);
      };
      for (std::size_t k = 1; k < sums.size(); ++k) {
        share(sums[0]).add_(share(sums[k]));
      }
    }
  };
  if (std::ranges::any_of(copies, [](const auto& entry) { return entry.second.size() > 1; })) {
    run_on(ranks, add_share);
  }
  StateDict totals;
  for (const auto& [name, sums] : copies) {
    totals[name] = sums.front();
  }
  return totals;
}

}  // namespace millrace
