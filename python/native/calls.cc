// _native.Runner: the workers behind millrace.parallelize. Its calls do not hold the GIL.
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>

#include "millrace/api/trainer.h"
#include "millrace/base/heap.h"
#include "millrace/call/runner.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/model/graph/called_model.h"
#include "millrace/model/graph/signature.h"
#include "millrace/train/membership.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

// A manifest, and the inputs that get gradients.
using CallGraphs = std::pair<std::string, std::vector<std::size_t>>;

Model model_of(const CallGraphs& graphs, const StateDict& tensors) {
  return called_model(parse_json(graphs.first, "the converted model"), tensors, graphs.second);
}

// Profiles in this process alone, whatever launcher started it.
std::string plan_calls(const std::string& config, const CallGraphs& graphs,
                       const StateDict& tensors, const Tensors& example) {
  constexpr double kProfileS = 0.1;
  Trainer trainer(config_from_json(config), model_of(graphs, tensors), batch_of(example),
                  {.profile_s = kProfileS, .place = WorldPlace{}});
  return to_json(to_value(trainer.plan()), -1);
}

class BoundRunner {
 public:
  BoundRunner(const std::string& config, const std::optional<LocalPlace>& place)
      : config_(config_from_json(config)) {
    keep_freed_memory();
    const ParallelConfig& parallel = config_.parallel;
    if (place) {
      membership_.emplace(world_place(*place)).join(parallel.workers, parallel.timeout_s, config);
    }
    world_ = place ? membership_->world() : &threads_.emplace(parallel.workers, parallel.timeout_s);
    runner_.emplace(*world_);
  }

  // Without a plan, one rank runs two microbatches.
  std::shared_ptr<CallProgram> load(const CallGraphs& graphs, const StateDict& tensors,
                                    const std::optional<std::string>& document) const {
    Model model = model_of(graphs, tensors);
    model.kernels = config_.train.kernels;
    Plan plan;
    if (document) {
      plan = plan_from(parse_json(*document, "the plan"));
    } else {
      plan.microbatches = 2;
      plan.stages = {{model.layer_names(), {0}}};
    }
    if (plan.kernels) {
      model.tuning.schedules = plan.kernels->schedules;
    }
    return std::make_shared<CallProgram>(std::move(model), std::move(plan), world_->local_ranks());
  }

  auto run(Call& call, CallPhase phase, const std::vector<Tensors>& gradients) {
    CallResult result = runner_->run(call, phase, gradients);
    return std::tuple(std::move(result.outputs), std::move(result.weight_gradients),
                      std::move(result.input_gradients));
  }

 private:
  RunConfig config_;
  std::optional<Membership> membership_;
  std::optional<InprocWorld> threads_;
  World* world_ = nullptr;
  std::optional<CallRunner> runner_;
};

}  // namespace

void bind_calls(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  module.def("plan_calls", &plan_calls, without_gil);
  py::enum_<CallPhase>(module, "Phase")
      .value("FORWARD", CallPhase::kForward)
      .value("BACKWARD", CallPhase::kBackward)
      .value("BOTH", CallPhase::kBoth);
  py::class_<CallProgram, std::shared_ptr<CallProgram>>(module, "Program")
      .def("num_microbatches", &CallProgram::num_microbatches);
  py::class_<Call>(module, "Call")
      .def(py::init<std::shared_ptr<CallProgram>, StateDict, const Tensors&,
                    const std::vector<int64_t>&, uint64_t>());
  py::class_<BoundRunner>(module, "Runner")
      .def(py::init([](const std::string& config, const std::optional<LocalPlace>& place) {
        const py::gil_scoped_release released;
        return std::make_unique<BoundRunner>(config, place);
      }))
      .def("load", &BoundRunner::load, without_gil)
      .def("run", &BoundRunner::run, without_gil);
}

}  // namespace millrace
