#include "millrace/runtime/train/loop/call_relay.h"

#include <utility>

#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/loop/pausing_stream.h"

namespace millrace {
namespace {

constexpr const char* kCallbacksDone = "done";

// Process 0's method and words, in every process.
ForwardedCall broadcast_call(World& world, const ForwardedCall& own) {
  auto [method, words] = broadcast(world, std::pair(own.method, own.words), kPatienceS);
  return {std::move(method), std::move(words)};
}

}  // namespace

void CallRelay::run_callbacks(const std::function<void()>& callbacks) {
  if (active_.world().leads()) {
    const ScopedValue allowed(control_.allows_calls, true);
    callbacks();
  }
  finish_callbacks();
}

void CallRelay::finish_callbacks() {
  caller_state_.update_unsealed();
  while (active_.processes() != nullptr) {
    ForwardedCall call = broadcast_call(
        *active_.processes(),
        {kCallbacksDone, {encode_overrides(control_.overrides), control_.pauses ? "pauses" : ""}});
    if (call.method == kCallbacksDone) {
      control_.overrides = decode_overrides(call.words.at(0));
      control_.pauses = !call.words.at(1).empty();
      return;
    }
    call.tensors = broadcast_tensors(*active_.processes(), {});
    try {
      control_.serve(call);
    } catch (const RecoverableError&) {  // NOLINT(bugprone-empty-catch): the callback gets it
    }
  }
}

void CallRelay::forward(const ForwardedCall& call) {
  active_.backend().end_paused_segment();
  if (active_.processes() != nullptr) {
    broadcast_call(*active_.processes(), call);
    broadcast_tensors(*active_.processes(), call.tensors);
  }
}

// The other processes convert too, to learn how the new graphs take a batch's tensors.
bool CallRelay::converts_for_rejected(ShardReader& shards) {
  const std::optional<RejectedShard> rejected =
      std::exchange(shards.epoch_state->rejected, std::nullopt);
  if (!rejected) {
    return false;
  }
  World& world = active_.world();
  const std::vector<std::string> examples = gather(
      world, world.process() == rejected->process ? shards.example() : std::string(), kPatienceS);
  const std::string example = broadcast(
      world,
      world.leads() ? examples.at(static_cast<std::size_t>(rejected->process)) : std::string(),
      kPatienceS);
  bool converted = false;
  const auto convert = [&] {
    converted = !example.empty() && shards.convert(example, rejected->samples);
  };
  if (!world.leads()) {
    convert();
  }
  run_callbacks(convert);
  return !active_.in_any_process(!converted);
}

bool CallRelay::proceeds(BatchStream& stream) {
  if (ShardReader* shards = shard_reader_of(stream); shards != nullptr && shards->epoch_state) {
    return converts_for_rejected(*shards);
  }
  bool goes_on = false;
  if (auto* pausing = dynamic_cast<PausingStream*>(&stream);
      active_.in_any_process(pausing != nullptr)) {
    run_callbacks([&] { goes_on = pausing != nullptr && pausing->proceed(); });
  }
  return active_.in_any_process(goes_on);
}

}  // namespace millrace
