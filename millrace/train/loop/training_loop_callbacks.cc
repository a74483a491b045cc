// Callbacks run in process 0. Meanwhile the other processes wait here, and make the calls that the
// callbacks make.
#include "millrace/train/between_processes.h"
#include "millrace/train/loop/training_loop.h"

namespace millrace {
namespace {

constexpr const char* kCallbacksDone = "done";

// Process 0's method and words, in every process.
ForwardedCall broadcast_call(World& world, const ForwardedCall& own) {
  Value root = Value::map();
  root.set("method", Value::of(own.method));
  Value& words = root.set("words", Value::list());
  for (const std::string& word : own.words) {
    words.push(Value::of(word));
  }
  const Document shared = parse_json(world.broadcast(to_json(root, -1), kPatienceS), "a call");
  Reader reader(shared);
  return {reader.text("method"), reader.texts("words")};
}

}  // namespace

void TrainingLoop::run_callbacks(const std::function<void()>& callbacks) {
  if (session_->world().leads()) {
    const ScopedValue allowed(control_.allows_calls, true);
    callbacks();
  }
  finish_callbacks();
}

void TrainingLoop::forward(const ForwardedCall& call) {
  session_->end_paused_segment();
  if (world_ != nullptr) {
    broadcast_call(*world_, call);
    broadcast_tensors(*world_, call.tensors);
  }
}

void TrainingLoop::finish_callbacks() {
  update_unsealed();
  while (world_ != nullptr) {
    ForwardedCall call = broadcast_call(
        *world_,
        {kCallbacksDone, {encode_overrides(control_.overrides), control_.pauses ? "pauses" : ""}});
    if (call.method == kCallbacksDone) {
      control_.overrides = decode_overrides(call.words.at(0));
      control_.pauses = !call.words.at(1).empty();
      return;
    }
    call.tensors = broadcast_tensors(*world_, {});
    try {
      control_.serve(call);
    } catch (const RecoverableError&) {  // NOLINT(bugprone-empty-catch): the callback gets it
    }
  }
}

}  // namespace millrace
