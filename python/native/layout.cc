// The choice of a layout, for Trainer and parallelize. Tables cross as JSON.
#include "millrace/planning/config/layout.h"

#include <tuple>

#include "millrace/planning/config/features.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/runtime/profiler/fixed_costs.h"
#include "millrace/runtime/train/prepare/core_sharing.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

Value table_from_json(const std::string& json) {
  return read_json(json, [](const Document& document) { return document.root; });
}

LayoutRequest layout_request(ExecutionPath path, const std::string& parallel, int processes,
                             const std::vector<std::string>& core_ids, int running_workers) {
  const int cores = internal::share_of_cores(core_ids);
  const bool shares = cores < internal::share_of_cores({});
  return {path, table_from_json(parallel), processes, cores, shares, running_workers};
}

}  // namespace

void bind_layout(py::module_& module) {
  using py::literals::operator""_a;
  py::enum_<ExecutionPath>(module, "ExecutionPath")
      .value("TRAINER", ExecutionPath::kTrainer)
      .value("FALLBACK", ExecutionPath::kFallback)
      .value("PARALLELIZE", ExecutionPath::kParallelize)
      .value("PLACED", ExecutionPath::kPlaced);
  py::class_<ModelLimits>(module, "ModelLimits")
      .def(py::init<int64_t, bool, std::string, bool, std::vector<std::string>, std::string, bool,
                    bool, bool>(),
           "samples"_a, "mixes_samples"_a, "whole_batch"_a, "on_gpu"_a, "layers"_a = py::list(),
           "schedule"_a = "", "checkpoints"_a = false, "has_one_sample"_a = false,
           "splits_sequence"_a = false);
  py::class_<LayoutRequest>(module, "LayoutRequest")
      .def(py::init(&layout_request))
      .def("call_workers", &call_workers)
      .def("may_divide_calls", &may_divide_calls)
      .def("leaves_calls_open", &leaves_calls_open);
  module.def("choose_layout", [](const LayoutRequest& request, const ModelLimits& model) {
    const ChosenLayout layout = choose_layout(request, model);
    return std::tuple(to_json(layout.parallel, -1), layout.batch, layout.note);
  });
  module.def("least_workers", [](const std::string& parallel, int processes) {
    return least_workers(table_from_json(parallel), processes);
  });
  module.def("keys_for_calls", [](ExecutionPath path, const std::string& tables) {
    return to_json(keys_for_calls(path, table_from_json(tables)), -1);
  });
  // Whether a value of [parallel] plan may give each layer a split of its own.
  module.def("has_layer_splits", [](const std::string& plan) {
    ParallelConfig parallel;
    parallel.plan = plan;
    return parallel.plan_is_file() || planner_traits(plan).splits_layers;
  });
  module.def("uses_fixed_costs", &uses_fixed_costs);
}

}  // namespace millrace
