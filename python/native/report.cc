// The traces of calls, and the pages of millrace.explain.
#include <string>
#include <vector>

#include "millrace/core/report/call_report.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/runtime/call/call_trace.h"
#include "python/native/bindings.h"

namespace millrace {

void bind_report(py::module_& module) {
  // Most traces are never read, so only `str` makes their text. A copy is that text.
  py::class_<Trace>(module, "Trace")
      .def("__str__", [](const Trace& trace) { return to_json(to_value(trace), -1); })
      .def("__reduce__", [](const py::object& self) {
        const py::str text(self);
        return py::make_tuple(py::type::of(text), py::make_tuple(text));
      });
  module.def("last_phase_trace", &last_phase_trace);
  module.def("call_report_html", [](const std::string& title, const std::string& trace,
                                    double passes_s, const std::vector<std::string>& notes,
                                    const std::string& explanation, const std::string& conclusion) {
    return call_report_html({title, trace_from(parse_json(trace, "the calls' trace")), passes_s,
                             notes, explanation, conclusion});
  });
  module.def("run_report_html",
             [](const std::string& run_dir) { return report_html(read_run(run_dir)); });
}

}  // namespace millrace
