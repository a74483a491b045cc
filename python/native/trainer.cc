// _native.Trainer: the C++ trainer for a converted model. Its calls do not hold the GIL.
#include <fmt/format.h>

#include <cstdlib>
#include <map>
#include <optional>
#include <tuple>
#include <utility>
#include <variant>

#include "millrace/api/launched_world.h"
#include "millrace/api/script_trainer.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/core/report/brief.h"
#include "millrace/core/report/report.h"
#include "millrace/core/report/run_metrics.h"
#include "millrace/planning/collective/codec_monitor.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/loop/pausing_stream.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

// Calls a method of a Python object with the GIL.
template <typename Result = void, typename... Arguments>
Result call_method(py::handle object, const char* method, const Arguments&... arguments) {
  const py::gil_scoped_acquire gil;
  return object.attr(method)(arguments...).template cast<Result>();
}

// Calls the methods of a Python stream that reads shards; see _native.pyi.
class PythonShards final : public ShardReader {
 public:
  explicit PythonShards(py::handle stream) : stream_(stream) {}

  bool is_local() const override { return call_method<bool>(stream_, "is_local"); }
  std::string digest(int64_t epoch) override {
    return call_method<std::string>(stream_, "digest", epoch);
  }
  std::vector<std::string> lead(int64_t epoch, int64_t skipped, int num_processes) override {
    return call_method<std::vector<std::string>>(stream_, "lead", epoch, skipped, num_processes);
  }
  void follow(int64_t epoch, int64_t skipped, const std::string& start) override {
    call_method(stream_, "follow", epoch, skipped, start);
  }
  std::optional<BatchShard> peek() override {
    const auto item =
        call_method<std::optional<std::tuple<int64_t, Batch, std::string>>>(stream_, "peek");
    if (!item) {
      return std::nullopt;
    }
    const auto& [samples, batch, structure] = *item;
    return BatchShard{samples, batch.input.defined() ? std::optional(batch) : std::nullopt,
                      structure};
  }
  std::optional<std::vector<OptimizerSettings>> take() override {
    const auto groups = call_method<std::optional<GroupValues>>(stream_, "take");
    return groups ? std::optional(group_settings(*groups)) : std::nullopt;
  }
  std::string example() override { return call_method<std::string>(stream_, "example"); }
  bool convert(const std::string& rows, int64_t samples) override {
    return call_method<bool>(stream_, "convert", rows, samples);
  }
  void keep_positions(const std::vector<std::string>& states) override {
    call_method(stream_, "keep_positions", states);
  }
  void report_reading_alone(bool copy_differs) override {
    call_method(stream_, "report_reading_alone", copy_differs);
  }

 private:
  py::handle stream_;
};

// Calls the methods of a Python object, which outlives it; see _native.pyi.
class PythonStream final : public PausingStream {
 public:
  explicit PythonStream(py::handle source) : source_(source) {}

  int64_t length() const override { return call_method<int64_t>(source_, "length"); }
  void begin(int64_t epoch, int64_t skipped) override {
    call_method(source_, "begin", epoch, skipped);
  }
  std::optional<StepInput> next() override {
    const auto item = call_method<std::optional<std::pair<Batch, GroupValues>>>(source_, "next");
    return item ? std::optional(StepInput{item->first, group_settings(item->second)})
                : std::nullopt;
  }
  std::string id() const override { return call_method<std::string>(source_, "id"); }
  std::string state(int64_t epoch, int64_t batches) override {
    return call_method<std::string>(source_, "state", epoch, batches);
  }
  void restore(const std::string& state) override { call_method(source_, "restore", state); }
  bool proceed() override { return call_method<bool>(source_, "proceed"); }
  LossSums own_sums() const override {
    const py::gil_scoped_acquire gil;
    const py::object sums = source_.attr("own_sums");
    return {.loss = sums.attr("loss").cast<double>(),
            .correct = sums.attr("correct").cast<int64_t>(),
            .samples = sums.attr("samples").cast<int64_t>(),
            .predictions = sums.attr("predictions").cast<int64_t>(),
            .weight = sums.attr("weight").cast<double>()};
  }
  ShardReader* shard_reader() override {
    const py::gil_scoped_acquire gil;
    return py::hasattr(source_, "lead") ? &shards_ : nullptr;
  }

 private:
  py::handle source_;
  PythonShards shards_{source_};
};

template <typename Result>
std::function<Result()> python_getter(py::handle listener, const char* method) {
  return [listener, method] { return call_method<Result>(listener, method); };
}

std::function<std::string(const std::string&)> python_wording(py::handle listener) {
  return [listener](const std::string& text) {
    return call_method<std::string>(listener, "reword", text);
  };
}

// Passes each event to `listener.event(kind, fields as JSON, text, its short form)`.
Callback python_callback(py::handle listener) {
  const auto tell = [listener](const char* kind, const Value& fields, const std::string& text,
                               const std::string& brief = "") {
    call_method(listener, "event", kind, to_json(fields, -1), text, brief);
  };
  const auto text_event = [tell](const char* kind) {
    return [tell, kind](const std::string& text) { tell(kind, note_value(text), text); };
  };
  const auto described_event = [tell](const char* kind) {
    return [tell, kind](const auto& event) { tell(kind, to_value(event), describe(event)); };
  };
  return {
      .on_note = text_event("note"),
      .on_summary = text_event("summary"),
      .on_start = [tell](const StartEvent& event) { tell("start", Value::map(), event.run_dir); },
      .on_step =
          [tell](const StepEvent& event) {
            tell("step", to_value(event), describe(event), progress_bar(event));
          },
      .on_eval =
          [tell](const EvalEvent& event) {
            tell("eval", to_value(event), describe(event), main_figure(event));
          },
      .on_checkpoint = described_event("checkpoint"),
      .on_recovery = described_event("recovery"),
      .on_done = [tell](const DoneEvent& event) { tell("done", to_value(event), ""); },
      .on_stall = text_event("note"),
      .stop_requested = python_getter<bool>(listener, "stop_requested"),
      .on_detail = text_event("detail"),
      .on_brief = text_event("brief"),
      .on_state_taken = described_event("state_taken")};
}

// `listener` outlives it.
struct BoundTrainer : ScriptTrainer {
  py::handle listener;
};

BoundTrainer with_listener(ScriptTrainer trainer, py::handle listener) {
  BoundTrainer bound{std::move(trainer), listener};
  bound.add_observer(python_callback(listener));
  bound.add_epoch_callback([listener](int64_t epoch, int64_t step) {
    call_method(listener, "event", "epoch",
                fmt::format(R"({{"epoch": {}, "step": {}}})", epoch, step), "");
  });
  if (py::hasattr(listener, "user_text")) {
    bound.set_user_state(python_getter<std::string>(listener, "user_text"),
                         python_getter<StateDict>(listener, "user_tensors"));
  }
  return bound;
}

// How this process finds the others: as the one that has started them, or through a launcher.
using TrainerPlace = std::variant<LocalPlace, std::shared_ptr<LaunchedWorld>>;

BoundTrainer make_trainer(const std::string& config, const std::string& manifest,
                          const StateDict& tensors, const Tensors& example,
                          const StateDict& optimizer_state, const std::string& run_dir,
                          const std::string& resume, const std::string& backend,
                          const std::optional<TrainerPlace>& place, py::handle listener) {
  TrainerOptions options{.run_dir = run_dir,
                         .resume = resume,
                         .backend = backend,
                         .optimizer_state = optimizer_state,
                         .reword = python_wording(listener)};
  if (place && std::holds_alternative<LocalPlace>(*place)) {
    options.place = world_place(std::get<LocalPlace>(*place));
  } else if (place) {
    options.launched_world = std::get<std::shared_ptr<LaunchedWorld>>(*place);
  }
  return with_listener(ScriptTrainer(config_from_json(config), manifest, tensors, example, options),
                       listener);
}

void use_own_update(BoundTrainer& self, bool own) {
  if (!own) {
    self.set_update({});
    return;
  }
  self.set_update([listener = self.listener](const StepGradients& step) {
    auto weights =
        call_method<std::optional<StateDict>>(listener, "update", step.gradients, step.loss);
    if (!weights) {
      throw Error(ErrorCode::kInterrupted, "the optimizer's step failed in process 0");
    }
    return *std::move(weights);
  });
}

// The listener makes the steps and supplies the state.
ExternalModel python_model(const std::string& name, py::handle listener) {
  const auto step = [listener](double lr_scale) {
    using Result = std::tuple<double, int64_t, double, std::optional<double>, bool>;
    const auto result = call_method<std::optional<Result>>(listener, "external_step", lr_scale);
    if (!result) {
      throw Error(ErrorCode::kInterrupted, "the step failed in Python");
    }
    StepEvent event;
    std::tie(event.loss, event.samples, event.lr, event.gradient_norm, event.skipped) = *result;
    return event;
  };
  return {step, python_getter<StateDict>(listener, "external_state"), name};
}

BoundTrainer make_external_trainer(const std::string& config, const std::string& name,
                                   const std::string& run_dir, const std::string& resume,
                                   py::handle listener) {
  return with_listener(
      ScriptTrainer(config_from_json(config), python_model(name, listener),
                    {.run_dir = run_dir, .resume = resume, .reword = python_wording(listener)}),
      listener);
}

void use_external_model(BoundTrainer& self, const std::string& config, const std::string& name) {
  self.set_update({});  // the listener's step runs the optimizer
  self.replace_model(config_from_json(config), python_model(name, self.listener));
}

void replace_model(BoundTrainer& self, const std::string& config, const std::string& manifest,
                   const StateDict& tensors, const Tensors& example,
                   const StateDict& optimizer_state) {
  self.replace_model(config_from_json(config), model_from_json(manifest, tensors),
                     batch_of(example), optimizer_state);
}

std::tuple<std::string, double, double, std::string> describe_plan(BoundTrainer& self) {
  const Trace predicted = self.prediction();
  return {to_json(to_value(self.plan()), -1), predicted.step_s, predicted.slow_step_s,
          predicted.ranks.empty() ? "" : timeline_svg(predicted, "Predicted steps")};
}

std::string fit_streams(BoundTrainer& self, py::handle train, py::handle test, int64_t epochs,
                        bool total) {
  PythonStream train_stream(train);
  PythonStream test_stream(test);
  BatchStream* tested = test.is_none() ? nullptr : &test_stream;
  return to_json(to_value(total ? self.fit_until(train_stream, tested, epochs)
                                : self.fit(train_stream, tested, epochs)),
                 -1);
}

void bind_launched_world(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  py::class_<LaunchedWorld, std::shared_ptr<LaunchedWorld>>(module, "LaunchedWorld")
      .def(py::init([](const std::string& config, const std::string& backend) {
        return std::make_shared<LaunchedWorld>(config_from_json(config), backend);
      }))
      .def("backend", [](const LaunchedWorld& self) { return self.place().engine; })
      .def("is_on_one_host", &LaunchedWorld::is_on_one_host)
      .def("join_timeout_s", &LaunchedWorld::join_timeout_s)
      .def("exchange_status",
           [](LaunchedWorld& self, const std::string& status, const py::function& should_stop) {
             const py::gil_scoped_release released;
             return self.exchange_status(status, [&should_stop] {
               const py::gil_scoped_acquire gil;
               return should_stop().cast<bool>();
             });
           })
      .def("join", &LaunchedWorld::join, without_gil)
      .def(
          "find_checkpoint",
          [](LaunchedWorld& self, const std::string& run_dir, const std::string& resume) {
            const std::optional<SharedCheckpoint> found = self.find_checkpoint(run_dir, resume);
            return found ? std::optional(std::tuple(found->manifest, found->own_path,
                                                    found->is_everywhere, found->note))
                         : std::nullopt;
          },
          without_gil)
      .def("broadcast", &LaunchedWorld::broadcast, without_gil)
      .def("check_weights", &LaunchedWorld::check_weights, without_gil)
      .def("close", &LaunchedWorld::close, without_gil)
      .def(
          "abort",
          [](LaunchedWorld& self, const std::string& message) {
            self.abort(Error(ErrorCode::kPeerLost, message));
          },
          without_gil);
}

// What a boundary codec loses of a tensor, as the fields of SignalLoss.
std::pair<double, double> signal_loss_of(const std::string& name, std::optional<int64_t> ratio,
                                         const py::handle& tensor) {
  const std::shared_ptr<const Codec> codec = make_link_codec({.name = name, .ratio = ratio});
  if (codec == nullptr) {
    return {};
  }
  const at::Tensor host = original_tensor(tensor).detach().to(at::kCPU, at::kFloat).contiguous();
  const std::span values(host.const_data_ptr<float>(), static_cast<std::size_t>(host.numel()));
  std::vector<std::byte> bytes(static_cast<std::size_t>(codec->wire_bytes(host.numel())));
  codec->encode(values, bytes);
  const SignalLoss loss = signal_loss(*codec, values, bytes);
  return {loss.lost, loss.zeroed};
}

}  // namespace

void bind_trainer(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  module.def("check_config", [](const std::string& json) { config_from_json(json); });
  module.def("codec_bound", [](const std::string& json) {
    const CodecBound bound = make_codec(config_from_json(json).parallel)->bound();
    return std::tuple(bound.relative, bound.of_largest, bound.absolute);
  });
  module.def("signal_loss", &signal_loss_of);
  module.def("has_flush", [](const std::string& schedule) {
    return has_flush(*find_schedule(schedule).builtin);
  });
  module.def("find_world", [](const std::string& backend) {
    const WorldPlace place = find_world({.engine = backend}, std::getenv);
    return std::pair(place.process, place.num_processes);
  });
  module.def("find_checkpoint", &find_checkpoint);
  bind_launched_world(module);
  constexpr int kListener = 11;  // counted from `self` as 1
  py::class_<BoundTrainer>(module, "Trainer")
      .def(py::init(&make_trainer), py::keep_alive<1, kListener>())
      .def_static("external", &make_external_trainer, py::keep_alive<0, 5>())
      .def("set_graphs", &ScriptTrainer::set_graphs, without_gil)
      .def("set_training_graphs", &ScriptTrainer::set_training_graphs, without_gil)
      .def("use_external_model", &use_external_model, without_gil)
      .def("replace_model", &replace_model, without_gil)
      .def("use_own_update", &use_own_update, without_gil)
      .def("plan", &describe_plan, without_gil)
      .def("steps_done", &ScriptTrainer::steps_done, without_gil)
      .def("set_pausing", &ScriptTrainer::set_pausing, without_gil)
      .def("set_background_saves", &ScriptTrainer::set_background_saves, without_gil)
      .def("pauses", &ScriptTrainer::pauses, without_gil)
      .def("request_stop", &ScriptTrainer::request_stop, without_gil)
      .def(
          "position",
          [](BoundTrainer& self) {
            const TrainerPosition now = self.position();
            return std::tuple(now.step, now.epoch, now.step_in_epoch);
          },
          without_gil)
      .def(
          "set_groups",
          [](BoundTrainer& self, const GroupValues& groups) {
            self.set_group_settings(group_settings(groups));
          },
          without_gil)
      .def(
          "compute_gradients",
          [](BoundTrainer& self, const Batch& batch) {
            const StepGradients step = self.compute_gradients(batch);
            return std::pair(step.loss, step.gradients);
          },
          without_gil)
      .def(
          "take_user_state",
          [](BoundTrainer& self) {
            const UserState state = self.take_user_state();
            return std::pair(state.text, state.tensors);
          },
          without_gil)
      .def(
          "step",
          [](BoundTrainer& self, const Batch& batch, const GroupValues& groups) {
            return self.step(batch, group_settings(groups));
          },
          without_gil)
      .def(
          "step_on",
          [](BoundTrainer& self, py::handle data) {
            PythonStream stream(data);
            return self.step_on(stream);
          },
          without_gil)
      .def(
          "try_step",
          [](BoundTrainer& self, const Batch& batch, const GroupValues& groups) {
            const TrialStep trial = self.try_step(batch, group_settings(groups));
            return std::tuple(trial.loss, trial.gradients, trial.weights, trial.lr_scale,
                              trial.part_sizes, trial.loss_with_codec);
          },
          without_gil)
      .def("fit", &fit_streams, py::arg("train"), py::arg("test"), py::arg("epochs"),
           py::arg("total") = false, without_gil)
      .def(
          "evaluate",
          [](BoundTrainer& self, py::handle data) {
            PythonStream stream(data);
            return to_json(to_value(self.evaluate(stream)), -1);
          },
          without_gil)
      .def(
          "predict",
          [](BoundTrainer& self, const Batch& batch) {
            return self.predict_all(tensors_of(batch));
          },
          without_gil)
      .def("state_dict", &ScriptTrainer::state_dict, without_gil)
      .def("optimizer_state", &ScriptTrainer::optimizer_state, without_gil)
      .def("read_state", &ScriptTrainer::read_state, without_gil)
      .def("load_state", &ScriptTrainer::load_state, without_gil)
      .def("aliases", &ScriptTrainer::aliases, without_gil)
      .def("export_weights",
           py::overload_cast<const std::string&, int64_t, const std::vector<std::string>&>(
               &ScriptTrainer::export_weights),
           without_gil)
      .def("close", &ScriptTrainer::close, without_gil)
      .def("save_checkpoint", &ScriptTrainer::save_checkpoint, py::arg("run_dir") = "", without_gil)
      .def("keep_recovery_point", &ScriptTrainer::keep_recovery_point, without_gil)
      .def("recover", &ScriptTrainer::recover, without_gil)
      .def("all_reduce_max", &ScriptTrainer::all_reduce_max, without_gil)
      .def("is_closed", &ScriptTrainer::is_closed)
      .def(
          "abort",
          [](BoundTrainer& self, const std::string& message) {
            self.abort(Error(ErrorCode::kPeerLost, message));
          },
          without_gil);
}

}  // namespace millrace
