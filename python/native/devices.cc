// The GPU defaults and the TF32 settings, for Python.
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/api/trainer.h"
#include "millrace/launch/gpu_defaults.h"
#include "millrace/model/float32_mode.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {

void bind_devices(py::module_& module) {
  module.def("gpu_defaults", [](const std::string& config, std::optional<int> processes,
                                const std::string& backend) {
    const LaunchOptions options =
        with_gpu_defaults({.processes = processes, .backend = backend}, config_from_json(config));
    return std::pair(options.processes.value_or(1), options.backend);
  });
  module.def("default_processes",
             [](const std::string& file, const std::vector<std::string>& overrides) {
               return with_gpu_defaults({}, load_config(file, overrides)).processes.value_or(1);
             });
  module.def("float32_mode", &float32_mode);
  module.def("set_float32_mode", &set_float32_mode);
  module.def("call_exactly", [](const py::function& work) {
    const ExactFloat32 exact;
    return work();
  });
}

}  // namespace millrace
