#include "millrace/call/runner.h"

#include <ATen/Parallel.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <utility>

#include "millrace/call/internal/rank_pass.h"
#include "millrace/runtime/pooled_tensors.h"

namespace millrace {

CallRunner::CallRunner(World& world) : world_(world) {
  for (const int rank : world.local_ranks()) {
    communicators_[rank] = world.communicator(rank);
  }
}

void CallRunner::run_on(const std::vector<int>& ranks, const std::function<void(int)>& work) {
  team_.run(
      ranks, [this](const Error& cause) { world_.abort(cause); },
      [&](int rank) {
        const WorkScope working(world_.activity());
        const c10::OptionalStreamGuard guard(stream_);
        work(rank);
      });
}

CallResult CallRunner::run(Call& call, CallPhase phase, const std::vector<Tensors>& gradients) {
  if (call.last_phase !=
      (phase == CallPhase::kBackward ? std::optional(CallPhase::kForward) : std::nullopt)) {
    throw Error(ErrorCode::kInvalidArgument, "a call runs forward once, and then backward once");
  }
  call.last_phase = phase;
  const CallProgram& program = *call.program;
  const std::vector<int>& ranks = program.ranks();
  const CallProgram::Binding binding(program, call.tensors);
  stream_.reset();
  if (const at::Device device = program.device(); !device.is_cpu()) {
    stream_ = c10::impl::VirtualGuardImpl(device.type()).getStream(device);
  }
  for (const int rank : ranks) {
    if (std::unique_ptr<internal::RankPass>& pass = call.ranks[rank]; pass == nullptr) {
      pass = std::make_unique<internal::RankPass>(call, *communicators_.at(rank));
    }
  }
  at::get_num_threads();  // settles the caller's count before the ranks change the default
  team_.set_threads(program.plan().threads, {});
  run_on(ranks, [&](int rank) {
    const PooledTensors pooled(pool_of_rank());
    call.ranks.at(rank)->run(phase, gradients);
  });

  std::vector<CallResult> parts;
  for (const auto& [rank, pass] : call.ranks) {
    pass->take_results(parts);
  }
  return join_results(std::move(parts), [&](const ShareWork& work) {
    run_on(ranks, [&](int rank) {
      work(static_cast<int>(std::ranges::find(ranks, rank) - ranks.begin()),
           static_cast<int>(ranks.size()));
    });
  });
}

}  // namespace millrace
