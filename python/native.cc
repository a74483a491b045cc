// The extension module millrace._native.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <exception>
#include <string>
#include <vector>

#include "millrace/api/trainer.h"
#include "millrace/report/output.h"
#include "millrace/report/run_metrics.h"

namespace millrace {
namespace {

namespace py = pybind11;

// Returns the `done` event or the error, as JSON. If a Python signal handler raises, as that of
// Ctrl-C does, the run saves and stops, and that exception is raised.
std::string train(const std::string& config, const std::vector<std::string>& overrides,
                  const std::string& run_dir, const std::string& resume, const std::string& backend,
                  bool fresh) {
  std::exception_ptr raised;  // guarded by the GIL
  const auto signal_handler_raised = [&raised] {
    const py::gil_scoped_acquire gil;
    if (!raised && PyErr_CheckSignals() != 0) {
      raised = std::make_exception_ptr(py::error_already_set());
    }
    return static_cast<bool>(raised);
  };
  Value answer;
  try {
    const py::gil_scoped_release released;
    Trainer trainer(load_config(config, overrides),
                    {.run_dir = run_dir, .resume = resume, .backend = backend, .fresh = fresh});
    trainer.add_callback(print_progress());
    trainer.add_callback({.stop_requested = signal_handler_raised});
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

}  // namespace
}  // namespace millrace

PYBIND11_MODULE(_native, module) { module.def("train", &millrace::train); }
