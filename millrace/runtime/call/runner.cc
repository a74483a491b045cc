#include "millrace/runtime/call/runner.h"

#include <ATen/Parallel.h>
#include <ATen/ThreadLocalState.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/StreamGuard.h>

#include <algorithm>
#include <exception>
#include <future>
#include <limits>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/model/intra_op.h"
#include "millrace/runtime/call/internal/rank_pass.h"
#include "millrace/runtime/stage/failure.h"
#include "millrace/runtime/stage/pooled_tensors.h"

namespace millrace {
namespace {

// Makes what is queued on `stream` from now on wait for what is queued on `earlier`.
void order_after(const c10::Stream& stream, const c10::Stream& earlier) {
  c10::Event event(earlier.device_type());
  event.record(earlier);
  event.block(stream);
}

// The replicas that add their weight gradients during the backward pass. With several stages, a
// tied weight's terms would be added in an order that depends on their timing.
std::vector<int> sharing_ranks(const Call& call) {
  std::vector<int> ranks;
  if (call.program->gpus().empty() && call.program->plan().num_stages() == 1) {
    std::ranges::copy_if(call.program->ranks(), std::back_inserter(ranks), [&call](int rank) {
      return call.ranks.at(rank)->num_filled(0) > 0 &&
             call.program->stages_of(rank).at(0).part == 0;
    });
  }
  return ranks.size() > 1 ? ranks : std::vector<int>();
}

}  // namespace

CallRunner::CallRunner(World& world, CoreTurns* turns, uint16_t lane)
    : world_(world), turns_(turns), lane_(lane) {
  for (const int rank : world.local_ranks()) {
    communicators_[rank] = world.communicator(rank);
    peers_.try_emplace(rank);
  }
}

// On the main thread, an operator in Python would turn Ctrl-C into its own failure.
bool runs_on_caller(const CallProgram& program) {
  const auto ranks = static_cast<int>(program.ranks().size());
  const int threads = program.plan().threads;
  return !program.has_extensions() && program.gpus().empty() &&
         program.plan().num_used_ranks() == ranks &&
         (ranks == 1 ? threads == at::get_num_threads() : threads == 1 && has_team_of(ranks));
}

void CallRunner::run_on(const CallProgram& program, const std::function<void(int)>& work) {
  const std::vector<int>& ranks = program.ranks();
  const auto abort = [this](const Error& cause) { world_.abort(cause); };
  const auto run_rank = [&](int rank) {
    const WorkScope working(world_.activity());
    work(rank);
  };
  if (!runs_on_caller(program)) {
    team_.run(ranks, abort, run_rank);
    return;
  }
  // A rank sees none of the caller's modes, as on a thread of its own.
  static const at::ThreadLocalState* const kOfNewThread =
      std::async(std::launch::async, [] { return new at::ThreadLocalState; }).get();
  const auto run_without_modes = [&](int rank) {
    const at::ThreadLocalStateGuard guard(*kOfNewThread);
    run_rank(rank);
  };
  if (ranks.size() > 1) {
    run_ranks_on_own_team(ranks, abort, run_without_modes);
    return;
  }
  try {
    run_without_modes(ranks.front());
  } catch (...) {
    throw error_of(std::current_exception());
  }
}

c10::Stream CallRunner::copy_stream(int rank, at::Device source) {
  std::unordered_map<at::Device, c10::Stream>& streams = copy_streams_[rank];
  if (!streams.contains(source)) {
    streams.emplace(source, background_stream(source));
  }
  return streams.at(source);
}

// Collective over each group that is new.
std::map<int, LayerPeers*> CallRunner::peers_of(const CallProgram& program, int rank) {
  std::map<int, LayerPeers*> found;
  for (const auto& [index, own] : program.stages_of(rank)) {
    if (!own.parts.empty()) {
      found[index] = &peers_.at(rank)
                          .try_emplace({index, own.parts}, *communicators_.at(rank), own.parts,
                                       own.part, index)
                          .first->second;
    }
  }
  return found;
}

// The copy streams read the caller's tensors, so they start after its streams and end before them.
void CallRunner::run_on_gpus(const CallProgram& program, const std::function<void(int)>& work) {
  std::map<int, std::vector<c10::Stream>> streams;  // by rank
  std::vector<c10::Stream> copying;
  for (const int rank : program.ranks()) {
    for (const at::Device gpu : program.gpus()) {
      const bool is_own = gpu == program.device_of(rank);
      streams[rank].push_back(is_own ? current_stream_on(gpu) : copy_stream(rank, gpu));
      if (!is_own) {
        order_after(copying.emplace_back(streams[rank].back()), current_stream_on(gpu));
      }
    }
  }
  const auto join_streams = [&copying] {
    for (const c10::Stream& stream : copying) {
      order_after(current_stream_on(stream.device()), stream);
    }
  };
  try {
    run_on(program, [&](int rank) {
      const c10::MultiStreamGuard own_streams(streams.at(rank));
      const c10::DeviceGuard own_device(program.device_of(rank));
      work(rank);
    });
  } catch (...) {
    join_streams();
    throw;
  }
  join_streams();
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
  for (const int rank : ranks) {
    pools_.try_emplace(rank);
    if (std::unique_ptr<internal::RankPass>& pass = call.ranks[rank]; pass == nullptr) {
      pass = std::make_unique<internal::RankPass>(call, *communicators_.at(rank));
    }
  }
  at::get_num_threads();  // settles the caller's count before the ranks change the default
  team_.set_threads(program.plan().threads, {});
  const std::vector<int> sharing = sharing_ranks(call);
  internal::ReplicaGradients shared(static_cast<int>(sharing.size()));
  Communicator& of_process = *communicators_.begin()->second;
  internal::WeightExchange exchange(program, of_process, lane_, phase_relays_);
  InputStream inputs(call, of_process);
  const bool shares_weights = !program.weight_buckets().empty();
  const bool exchanges = shares_weights && phase != CallPhase::kForward && !call.keeps_gradients;
  // A rank that is alone in its process receives inputs and weights, and sends gradients, between
  // its layers.
  const bool is_alone = ranks.size() == 1;
  const bool receives = shares_weights && std::exchange(call.sends_weights, false);
  inputs.send_first();
  if (receives) {
    exchange.send_weights(call.tensors);
  }
  inputs.send_rest();
  if (!is_alone) {
    inputs.await_all();
  }
  if (!is_alone || !program.gpus().empty()) {
    exchange.await_all_weights();
  }
  const auto run_pass = [&](int rank) {
    const PooledTensors pooled(BlockPool::is_wanted() ? &pools_.at(rank) : nullptr);
    internal::CallParameters::Sharing sink{exchanges && is_alone ? &exchange : nullptr};
    if (const auto place = std::ranges::find(sharing, rank); place != sharing.end()) {
      sink = {&shared, static_cast<int>(place - sharing.begin())};
    }
    call.ranks.at(rank)->run(phase, gradients,
                             {.communicator = *communicators_.at(rank),
                              .lane = lane_,
                              .peers = peers_of(program, rank),
                              .sharing = sink,
                              .arriving = receives && is_alone ? &exchange : nullptr,
                              .inputs = is_alone ? &inputs : nullptr,
                              .turns = is_alone ? turns_ : nullptr});
  };
  if (!ranks.empty()) {
    program.gpus().empty() ? run_on(program, run_pass) : run_on_gpus(program, run_pass);
  }
  if (exchanges) {  // relays may be waiting for the gradients that sum_gradients() sends
    exchange.await_weights(std::numeric_limits<int>::max());
  } else {
    exchange.await_all_weights();
  }

  CallResult joined;
  std::exception_ptr failure;
  try {
    std::vector<CallResult> parts;
    for (const auto& [rank, pass] : call.ranks) {
      pass->take_results(parts);
    }
    shared.take_results(parts);
    joined = join_ranks(program, std::move(parts));
  } catch (...) {  // the other processes still wait for this one's gradients
    failure = std::current_exception();
  }
  if (exchanges) {
    joined.weight_gradients = exchange.sum_gradients(std::move(joined.weight_gradients));
  }
  if (failure) {
    std::rethrow_exception(failure);
  }
  for (auto& [name, gradient] : joined.weight_gradients) {
    move_to(gradient, call.tensors.at(name).device());
  }
  if (call.keeps_gradients) {
    call.kept_gradients = std::exchange(joined.weight_gradients, {});
  }
  return joined;
}

CallResult CallRunner::join_ranks(const CallProgram& program, std::vector<CallResult> parts) {
  const std::vector<int>& ranks = program.ranks();
  if (!parts.empty()) {
    parts.front().codec_warning = program.codec_warning();
  }
  if (!program.gpus().empty() || ranks.size() <= 1) {
    return join_results(std::move(parts));
  }
  return join_results(std::move(parts), [&](const ShareWork& work) {
    run_on(program, [&](int rank) {
      work(static_cast<int>(std::ranges::find(ranks, rank) - ranks.begin()),
           static_cast<int>(ranks.size()));
    });
  });
}

StateDict CallRunner::exchange_gradients(const CallProgram& program, StateDict terms,
                                         uint16_t lane) {
  return internal::WeightExchange(program, *communicators_.begin()->second, lane, exchange_relays_)
      .sum_gradients(std::move(terms));
}

}  // namespace millrace
