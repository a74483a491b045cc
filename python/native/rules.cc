// _native.ScriptRule: an exchange rule around the script's optimizer. Its waits do not hold the
// GIL.
#include <cstdlib>
#include <memory>
#include <string>
#include <tuple>
#include <vector>

#include "millrace/api/script_trainer.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/planning/config/features.h"
#include "millrace/runtime/train/script_rule.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

using MatrixRows = std::vector<std::tuple<int64_t, int64_t, int64_t>>;

// The processes meet at process 0's `address`, beside whatever their launcher has set up.
std::unique_ptr<ScriptRule> join_rule(const LocalPlace& local, const std::string& address,
                                      const std::string& config, const py::handle& weights,
                                      const MatrixRows& rows, const py::dict& saved) {
  WorldPlace place = world_place(local);
  place.store_host = address;
  place.started_by = find_launcher(std::getenv).started_by;
  std::vector<WeightMatrix> matrices;
  for (const auto& row : rows) {
    matrices.push_back(std::make_from_tuple<WeightMatrix>(row));
  }
  const at::Tensor initial = shared_tensor(weights);
  KeptTensors kept;
  for (const auto& [name, tensor] : saved) {
    kept[name.cast<std::string>()] = shared_tensor(tensor);
  }
  const py::gil_scoped_release released;
  return std::make_unique<ScriptRule>(place, config_from_json(config), initial, matrices, kept);
}

}  // namespace

void bind_rules(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  py::enum_<ScriptRule::State>(module, "RuleState")
      .value("BUSY", ScriptRule::State::kBusy)
      .value("WANTS_STEP", ScriptRule::State::kWantsStep)
      .value("DONE", ScriptRule::State::kDone);
  py::class_<ScriptRule>(module, "ScriptRule")
      .def(py::init(&join_rule))
      .def("gradient", &ScriptRule::gradient)
      .def("current", &ScriptRule::current)
      .def("weights", &ScriptRule::weights)
      .def("save", &ScriptRule::save, without_gil)
      .def("start_update", &ScriptRule::start_update)
      .def("start_finish", &ScriptRule::start_finish)
      .def("give_step", &ScriptRule::give_step)
      .def("wait", &ScriptRule::wait, without_gil);
  module.def("rule_applies_sgd",
             [](const std::string& config) { return rule_applies_sgd(config_from_json(config)); });
  py::class_<RuleTraits>(module, "RuleTraits")
      .def(py::init([](const std::string& rule) { return find_rule(rule).traits; }))
      .def_readonly("equal_replicas", &RuleTraits::equal_replicas)
      .def_readonly("ordered", &RuleTraits::ordered)
      .def_readonly("own_steps", &RuleTraits::own_steps);
}

}  // namespace millrace
