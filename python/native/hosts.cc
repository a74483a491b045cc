// The script's place among its workers, which python/millrace/_launch/hosts.py gets from the
// supervisor.
#include <string>

#include "millrace/comm/launch/job_status.h"
#include "millrace/comm/launch/plan_workers.h"
#include "millrace/core/world_place.h"
#include "python/native/bindings.h"

namespace millrace {

void bind_hosts(py::module_& module) {
  py::class_<WorldPlace>(module, "WorldPlace")
      .def(py::init([](int num_processes, const std::string& address, int port,
                       const std::string& secret, int listener_fd) {
        WorldPlace place = script_world_place(num_processes, address, port, secret);
        place.listener_fd = listener_fd;
        return place;
      }))
      .def_readonly("num_processes", &WorldPlace::num_processes);
  module.def("format_link", &format_link);
}

}  // namespace millrace
