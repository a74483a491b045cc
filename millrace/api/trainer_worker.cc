#include "millrace/api/trainer_worker.h"

#include <fmt/format.h>
#include <unistd.h>

#include <csignal>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>

#include "millrace/api/internal/call_reader.h"
#include "millrace/comm/launch/signals.h"
#include "millrace/model/convert/signature.h"
#include "millrace/model/float32_mode.h"
#include "millrace/planning/config/load.h"

namespace millrace {
namespace {

RunConfig script_config(const std::string& json) {
  return checked_document(parse_json(json, "Trainer"), WorkloadSource::kCaller);
}

class TrainerWorker {
 public:
  TrainerWorker(int process, int socket) : process_(process), in_(socket) {}

  void obey_next_call() {
    const std::string call = in_.next_call();
    if (call == "exit") {
      ::_exit(0);  // skips the destructors, which could wait for a process that has gone
    }
    if (call == "set_float32_mode") {
      const std::vector<Value>& mode = in_.value().array;
      const auto at = [&mode](std::size_t i) { return static_cast<int>(mode.at(i).integer); };
      set_float32_mode({at(0), at(1), at(2)});
    } else if (call == "start") {
      start();
    } else {
      const Work work = read_call(call, trainer_.value());
      try {
        work();
      } catch (const Error&) {  // NOLINT(bugprone-empty-catch): process 0 has the same error
      }
    }
  }

 private:
  using Work = std::function<void()>;

  void start() {
    const std::string config = in_.value().string;
    const std::string manifest = in_.value().string;
    tensors_ = in_.state();
    const Tensors example = in_.tensors();
    TrainerOptions options{.optimizer_state = in_.state()};
    options.run_dir = in_.value().string;
    options.resume = in_.value().string;
    options.backend = in_.value().string;
    const std::vector<Value>& own = in_.value().array;  // the LocalPlace of process 0
    options.place =
        world_place({process_, own.at(1).integer, own.at(2).integer, -1, own.at(4).string,
                     own.at(5).string, own.at(6).integer, own.at(7).string});
    ScriptTrainer& trainer =
        trainer_.emplace(script_config(config), manifest, tensors_, example, std::move(options));
    // Process 0 has all of these, and the others take part in its callbacks and checkpoints.
    trainer.add_observer({.stop_requested = [] { return false; }});
    trainer.add_epoch_callback([](int64_t /*epochs*/, int64_t /*steps*/) {});
    trainer.set_user_state([] { return std::string(); }, [] { return StateDict(); });
  }

  // Reads all arguments first, so that a call that fails leaves none of its bytes on the socket.
  Work read_call(const std::string& call, ScriptTrainer& trainer) {
    const std::map<std::string, Work> without_arguments = {
        {"close", [&trainer] { trainer.close(); }},
        {"evaluate", [this, &trainer] { trainer.evaluate(unread_); }},
        {"load_state", [&trainer] { trainer.load_state({}); }},
        {"optimizer_state", [&trainer] { trainer.optimizer_state(); }},
        {"plan", [&trainer] { trainer.plan(); }},
        {"recover", [&trainer] { trainer.recover(); }},
        {"state_dict", [&trainer] { trainer.state_dict(); }},
        {"step_on", [this, &trainer] { trainer.step_on(unread_); }},
        {"steps_done", [&trainer] { trainer.steps_done(); }}};
    if (without_arguments.contains(call)) {
      return without_arguments.at(call);
    }
    if (call == "step" || call == "try_step" || call == "compute_gradients" || call == "predict") {
      return read_batch_call(call, trainer);
    }
    if (call == "replace_model" || call == "set_graphs" || call == "set_training_graphs") {
      return read_model_call(call, trainer);
    }
    if (call == "fit") {
      in_.value();  // process 0 sends the rows of both streams
      BatchStream* test = in_.value().kind == Value::Kind::kNull ? nullptr : &unread_test_;
      return [this, &trainer, test, last_epoch = in_.value().integer] {
        trainer.fit_until(unread_, test, last_epoch);
      };
    }
    if (call == "all_reduce_max") {
      return [&trainer, value = in_.number()] { trainer.all_reduce_max(value); };
    }
    if (call == "keep_recovery_point") {
      return [&trainer, renews = in_.value().boolean] { trainer.keep_recovery_point(renews); };
    }
    if (call == "read_state") {
      return [&trainer, names = in_.texts()] { trainer.read_state(names); };
    }
    if (call == "save_checkpoint") {
      return [&trainer, folder = in_.has_argument() ? in_.value().string : ""] {
        trainer.save_checkpoint(folder);
      };
    }
    if (call == "export_weights") {
      const std::string path = in_.value().string;
      const int64_t shard_bytes = in_.value().integer;
      return [&trainer, path, shard_bytes, sources = in_.texts()] {
        trainer.export_weights(path, shard_bytes, sources);
      };
    }
    MILLRACE_CHECK(call == "use_own_update", "an unknown call: " + call);
    std::function<StateDict(const StepGradients&)> update;
    if (in_.value().boolean) {
      update = [](const StepGradients&) { return StateDict(); };
    }
    return [&trainer, update] { trainer.set_update(update); };
  }

  Work read_batch_call(const std::string& call, ScriptTrainer& trainer) {
    const Batch batch = batch_of(in_.tensors());
    if (call == "step") {
      return [&trainer, batch, groups = in_.groups()] { trainer.step(batch, groups); };
    }
    if (call == "try_step") {
      return [&trainer, batch, groups = in_.groups()] { trainer.try_step(batch, groups); };
    }
    if (call == "predict") {
      return [&trainer, batch] { trainer.predict_all(tensors_of(batch)); };
    }
    return [&trainer, batch] { trainer.compute_gradients(batch); };
  }

  Work read_model_call(const std::string& call, ScriptTrainer& trainer) {
    if (call == "replace_model") {
      const std::string config = in_.value().string;
      const std::string manifest = in_.value().string;
      tensors_ = in_.state();
      const Tensors example = in_.tensors();
      return [this, &trainer, config, manifest, example, state = in_.state()] {
        trainer.replace_model(script_config(config), model_from_json(manifest, tensors_),
                              batch_of(example), state);
      };
    }
    const std::string manifest = in_.value().string;
    StateDict added = in_.state();
    if (call == "set_training_graphs") {
      return [&trainer, manifest, added] { trainer.set_training_graphs(manifest, added); };
    }
    added.insert(tensors_.begin(), tensors_.end());
    return [&trainer, manifest, added] { trainer.set_graphs(manifest, added); };
  }

  int process_;
  internal::CallReader in_;
  StateDict tensors_;  // of the model
  BatchList unread_{std::vector<StepInput>()};
  BatchList unread_test_{std::vector<StepInput>()};
  std::optional<ScriptTrainer> trainer_;
};

}  // namespace

int serve_trainer(int process, int socket) {
  for (const int signal : kStopSignals) {  // process 0 stops the run and saves
    std::signal(signal, SIG_IGN);
  }
  std::signal(SIGPIPE, SIG_IGN);
  TrainerWorker worker(process, socket);
  try {
    while (true) {
      worker.obey_next_call();
    }
  } catch (const std::exception& exception) {
    fmt::print(stderr, "millrace: process {}: {}\n", process, as_error(exception).what());
    ::_exit(1);
  }
}

}  // namespace millrace
