// _native.Trainer: the C++ trainer for a converted model. Its calls do not hold the GIL.
#include "millrace/api/trainer.h"

#include <cstdlib>
#include <map>
#include <memory>
#include <optional>
#include <tuple>
#include <utility>

#include "millrace/collective/codec.h"
#include "millrace/config/load.h"
#include "millrace/launch/find_world.h"
#include "millrace/model/graph/converted.h"
#include "millrace/model/local_learning.h"
#include "millrace/report/report.h"
#include "millrace/report/run_metrics.h"
#include "millrace/schedule/registry.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

using GroupValues = std::vector<std::map<std::string, double>>;

std::vector<OptimizerSettings> group_settings(const GroupValues& groups) {
  std::vector<OptimizerSettings> all;
  for (const auto& group : groups) {
    const auto at = [&group](const char* key) {
      return group.contains(key) ? std::optional(group.at(key)) : std::nullopt;
    };
    all.push_back({at("lr"), at("momentum"), at("weight_decay"), at("beta1"), at("beta2"),
                   at("epsilon"), at("alpha")});
  }
  return all;
}

// Calls the methods of a Python object, which outlives it; see _native.pyi.
class PythonStream final : public BatchStream {
 public:
  explicit PythonStream(py::handle source) : source_(source) {}

  int64_t length() const override {
    const py::gil_scoped_acquire gil;
    return source_.attr("length")().cast<int64_t>();
  }
  void begin(int64_t epoch, int64_t skipped) override {
    const py::gil_scoped_acquire gil;
    source_.attr("begin")(epoch, skipped);
  }
  std::optional<StepInput> next() override {
    const py::gil_scoped_acquire gil;
    const auto item = source_.attr("next")().cast<std::optional<std::pair<Tensors, GroupValues>>>();
    return item ? std::optional(StepInput{batch_of(item->first), group_settings(item->second)})
                : std::nullopt;
  }
  std::string id() const override {
    const py::gil_scoped_acquire gil;
    return source_.attr("id")().cast<std::string>();
  }
  std::string state(int64_t epoch, int64_t batches) override {
    const py::gil_scoped_acquire gil;
    return source_.attr("state")(epoch, batches).cast<std::string>();
  }
  void restore(const std::string& state) override {
    const py::gil_scoped_acquire gil;
    source_.attr("restore")(state);
  }

 private:
  py::handle source_;
};

// Passes each event to `listener.event(kind, fields as JSON, text)`.
Callback python_callback(py::handle listener) {
  const auto tell = [listener](const char* kind, const Value& fields, const std::string& text) {
    const py::gil_scoped_acquire gil;
    listener.attr("event")(kind, to_json(fields, -1), text);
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
      .on_step = described_event("step"),
      .on_eval = described_event("eval"),
      .on_checkpoint = described_event("checkpoint"),
      .on_recovery = described_event("recovery"),
      .on_done = [tell](const DoneEvent& event) { tell("done", to_value(event), ""); },
      .on_stall = text_event("note"),
      .stop_requested =
          [listener] {
            const py::gil_scoped_acquire gil;
            return listener.attr("stop_requested")().cast<bool>();
          }};
}

struct BoundTrainer {
  std::shared_ptr<const ConvertedParts> parts;
  Trainer trainer;
};

BoundTrainer make_trainer(const std::string& config, const std::string& manifest,
                          const StateDict& tensors, const Tensors& example,
                          const StateDict& optimizer_state, const std::string& run_dir,
                          const std::string& resume, const std::string& backend,
                          const std::optional<LocalPlace>& place, py::handle listener) {
  constexpr double kProfileS = 0.3;
  TrainerOptions options{.run_dir = run_dir,
                         .resume = resume,
                         .backend = backend,
                         .profile_s = kProfileS,
                         .optimizer_state = optimizer_state};
  if (place) {
    options.place = world_place(*place);
  }
  Model model = converted_model(parse_json(manifest, "the converted model"), tensors);
  auto parts = model.converted;
  BoundTrainer bound{std::move(parts), Trainer(config_from_json(config), std::move(model),
                                               batch_of(example), options)};
  bound.trainer.add_callback(python_callback(listener));
  return bound;
}

void set_graphs(BoundTrainer& self, const std::string& manifest, const StateDict& tensors) {
  auto model = std::make_shared<Model>(
      converted_model(parse_json(manifest, "the converted model"), tensors));
  insert_local_heads(*model, self.parts->local_heads);
  const bool evaluates = model->converted->purpose == ModelPurpose::kEvaluate;
  (evaluates ? self.parts->evaluation : self.parts->prediction) = std::move(model);
}

std::tuple<std::string, double, double, std::string> describe_plan(BoundTrainer& self) {
  const Trace predicted = self.trainer.prediction();
  return {to_json(to_value(self.trainer.plan()), -1), predicted.step_s, predicted.slow_step_s,
          timeline_svg(predicted, "Predicted steps")};
}

std::string fit_streams(BoundTrainer& self, py::handle train, py::handle test, int64_t epochs) {
  PythonStream train_stream(train);
  PythonStream test_stream(test);
  return to_json(
      to_value(self.trainer.fit(train_stream, test.is_none() ? nullptr : &test_stream, epochs)),
      -1);
}

}  // namespace

void bind_trainer(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  module.def("check_config", [](const std::string& json) { config_from_json(json); });
  module.def("codec_bound", [](const std::string& json) {
    const CodecBound bound = make_codec(config_from_json(json).parallel)->bound();
    return std::tuple(bound.relative, bound.of_largest, bound.absolute);
  });
  module.def("has_flush", [](const std::string& schedule) {
    return has_flush(*find_schedule(schedule).builtin);
  });
  module.def("find_world", [](const std::string& backend) {
    const WorldPlace place = find_world({.engine = backend}, std::getenv);
    return std::pair(place.process, place.num_processes);
  });
  constexpr int kListener = 11;  // counted from `self` as 1
  py::class_<BoundTrainer>(module, "Trainer")
      .def(py::init(&make_trainer), py::keep_alive<1, kListener>())
      .def("set_graphs", &set_graphs, without_gil)
      .def("plan", &describe_plan, without_gil)
      .def(
          "steps_done", [](BoundTrainer& self) { return self.trainer.steps_done(); }, without_gil)
      .def(
          "step",
          [](BoundTrainer& self, const Tensors& batch, const GroupValues& groups) {
            return self.trainer.step(batch_of(batch), group_settings(groups));
          },
          without_gil)
      .def(
          "try_step",
          [](BoundTrainer& self, const Tensors& batch, const GroupValues& groups) {
            const TrialStep trial = self.trainer.try_step(batch_of(batch), group_settings(groups));
            return std::tuple(trial.loss, trial.gradients, trial.weights, trial.lr_scale,
                              trial.part_sizes);
          },
          without_gil)
      .def("fit", &fit_streams, without_gil)
      .def(
          "evaluate",
          [](BoundTrainer& self, py::handle data) {
            PythonStream stream(data);
            return to_json(to_value(self.trainer.evaluate(stream)), -1);
          },
          without_gil)
      .def(
          "predict",
          [](BoundTrainer& self, const Tensors& inputs) {
            return self.trainer.predict_all(inputs);
          },
          without_gil)
      .def(
          "state_dict", [](BoundTrainer& self) { return self.trainer.state_dict(); }, without_gil)
      .def(
          "optimizer_state", [](BoundTrainer& self) { return self.trainer.optimizer_state(); },
          without_gil)
      .def(
          "save_checkpoint", [](BoundTrainer& self) { self.trainer.save_checkpoint(); },
          without_gil)
      .def(
          "export_weights",
          [](BoundTrainer& self, const std::string& path, int64_t max_shard_bytes) {
            self.trainer.export_weights(path, max_shard_bytes);
          },
          without_gil)
      .def("is_closed", [](const BoundTrainer& self) { return self.trainer.is_closed(); })
      .def(
          "close", [](BoundTrainer& self) { self.trainer.close(); }, without_gil)
      .def(
          "abort",
          [](BoundTrainer& self, const std::string& message) {
            self.trainer.abort(Error(ErrorCode::kPeerLost, message));
          },
          without_gil);
}

}  // namespace millrace
