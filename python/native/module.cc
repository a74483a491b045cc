// The extension module millrace._native.
#include <cstdlib>
#include <exception>
#include <functional>
#include <string>
#include <string_view>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/api/trainer.h"
#include "millrace/base/cache_folder.h"
#include "millrace/base/cores.h"
#include "millrace/base/heap.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/core/report/brief.h"
#include "millrace/core/report/output.h"
#include "millrace/core/report/run_metrics.h"
#include "millrace/model/passes/pipeline.h"
#include "millrace/runtime/stage/pooled_tensors.h"
#include "millrace/runtime/train/prepare/core_sharing.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

// Returns the `done` event or the error, as JSON. If a Python signal handler raises, as that of
// Ctrl-C does, the run saves and stops, and that exception is raised.
std::string train(const std::string& config, const std::vector<std::string>& overrides,
                  const std::string& run_dir, const std::string& resume, const std::string& backend,
                  bool fresh, bool verbose) {
  std::exception_ptr raised;  // guarded by the GIL
  const auto signal_handler_raised = [&raised] {
    const py::gil_scoped_acquire gil;
    if (!raised && PyErr_CheckSignals() != 0) {
      raised = std::make_exception_ptr(py::error_already_set());
    }
    return static_cast<bool>(raised);
  };
  const auto reword = [&raised](const std::string& text) {
    const py::gil_scoped_acquire gil;
    try {
      return py::module_::import("millrace._wording").attr("for_train")(text).cast<std::string>();
    } catch (const py::error_already_set&) {  // of a signal handler
      raised = raised ? raised : std::current_exception();
      return text;
    }
  };
  Value answer;
  try {
    const py::gil_scoped_release released;
    Trainer trainer(load_config(config, overrides), {.run_dir = run_dir,
                                                     .resume = resume,
                                                     .backend = backend,
                                                     .fresh = fresh,
                                                     .recover_from_errors = false,
                                                     .reword = reword});
    trainer.add_observer(print_progress(verbose ? Verbosity::kVerbose : Verbosity::kBrief));
    trainer.add_observer({.stop_requested = signal_handler_raised});
    answer = to_value(trainer.fit());
    trainer.close();
  } catch (const std::exception& error) {
    answer = to_value(as_error(error));
  }
  if (raised) {
    std::rethrow_exception(raised);
  }
  return to_json(answer, -1);
}

py::object call_with_pool(const py::function& work) {
  BlockPool pool;
  const PooledTensors pooled(&pool);
  return work();
}

std::size_t hash_contents(const at::Tensor& tensor) {
  const at::Tensor dense = tensor.contiguous();
  return std::hash<std::string_view>()(
      {static_cast<const char*>(dense.const_data_ptr()), dense.nbytes()});
}

void bind_launchers_and_cores(py::module_& module) {
  module.def("find_launcher", [] {
    const WorldPlace place = find_launcher(std::getenv);
    return std::tuple(place.started_by, place.process, place.num_processes);
  });
  module.def("torchrun_restarts", [] { return find_torchrun_restarts(std::getenv); });
  module.def("usable_cpus", &usable_cpus);
  module.def("usable_cores_id", &usable_cores_id);
  module.def("share_of_cores", &internal::share_of_cores);
}

void bind_cache_folder(py::module_& module) {
  module.def("writable_bytes", &writable_bytes);
  module.def("is_memory_backed", &is_memory_backed);
  module.def("cache_limit_bytes", &cache_limit_bytes);
  module.def("trim_cache", [](const std::string& folder) {
    trim_cache(folder, cache_limit_bytes(), std::filesystem::file_time_type::clock::now());
  });
}

// Raises millrace.Error, with the fields of the command line's JSON error.
void raise_error(std::exception_ptr thrown) {
  try {
    std::rethrow_exception(std::move(thrown));
  } catch (const Error& error) {
    try {
      const py::module_ errors = py::module_::import("millrace._errors");
      const py::object fields =
          py::module_::import("json").attr("loads")(to_json(to_value(error), -1));
      py::set_error(errors.attr("Error"), errors.attr("native_error")(fields["error"]));
    } catch (py::error_already_set& raised) {
      raised.restore();  // such as a pending KeyboardInterrupt, which pybind11 would drop
    }
  }
}

}  // namespace
}  // namespace millrace

PYBIND11_MODULE(_native, module) {
  pybind11::register_local_exception_translator(&millrace::raise_error);
  module.def("train", &millrace::train);
  module.def("call_with_pool", &millrace::call_with_pool);
  module.def("hash_contents", &millrace::hash_contents);
  module.def("return_freed_memory", &millrace::return_freed_memory);
  module.def("note_lines", &millrace::note_lines);
  module.def("log_interval_s", &millrace::log_interval_s);
  module.def("pass_switches", [] {
    const auto [disabled, dumped, verify] = millrace::internal::read_pass_switches();
    return std::tuple(disabled, dumped, verify);
  });
  millrace::bind_layout(module);
  millrace::bind_cache_folder(module);
  millrace::bind_call_observer(module);
  millrace::bind_calls(module);
  millrace::bind_devices(module);
  millrace::bind_hosts(module);
  millrace::bind_launchers_and_cores(module);
  millrace::bind_model(module);
  millrace::bind_placement(module);
  millrace::bind_rules(module);
  millrace::bind_planning(module);
  millrace::bind_remote(module);
  millrace::bind_report(module);
  millrace::bind_trainer(module);
}
