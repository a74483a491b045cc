// The choice of GPUs, copies without waits and the TF32 settings, for Python.
#include <algorithm>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/api/trainer.h"
#include "millrace/base/cores.h"
#include "millrace/base/environment.h"
#include "millrace/comm/launch/gpu_defaults.h"
#include "millrace/hosts/remote/hardware.h"
#include "millrace/model/device/copies.h"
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
  module.def(
      "usable_gpus",
      [](const std::vector<std::string>& names) {
        const std::vector<at::Device> gpus(names.begin(), names.end());
        const remote::UsableDevices usable = remote::usable_devices(
            gpus, num_usable_cores(), /*may_use_cpu=*/false, uses_fixed_costs());
        std::vector<std::string> kept(usable.devices.size());
        std::ranges::transform(usable.devices, kept.begin(), &at::Device::str);
        return std::pair(kept, usable.notes);
      },
      py::call_guard<py::gil_scoped_release>());
  module.def("download_all", [](const py::list& tensors) {
    Tensors originals;
    for (const py::handle tensor : tensors) {
      originals.push_back(original_tensor(tensor).variable_data());
    }
    const py::gil_scoped_release released;
    return download_all(originals);
  });
  module.def("queue_copy", [](py::handle target, py::handle source) {
    queue_copy(original_tensor(target).variable_data(), original_tensor(source).variable_data());
  });
  module.def("float32_mode", &float32_mode);
  module.def("set_float32_mode", &set_float32_mode);
  module.def("call_exactly", [](const py::function& work) {
    const ExactFloat32 exact;
    return work();
  });
}

}  // namespace millrace
