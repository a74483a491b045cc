// _native.Job: a script's connection to its workers. Its waits do not hold the GIL.
#include <ATen/ops/from_blob.h>

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/dtypes.h"
#include "millrace/remote/job.h"
#include "millrace/remote/weight_cache.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"
#include "python/native/calls.h"

namespace millrace {
namespace {

// Returns the reply's header and payload.
std::optional<std::pair<std::string, at::Tensor>> receive_reply(remote::Job& job, int process,
                                                                double wait_s) {
  std::optional<std::string> received = job.receive(process, wait_s);
  if (!received) {
    return std::nullopt;
  }
  const auto message = std::make_shared<const std::string>(std::move(*received));
  const auto [header, payload] = remote::split_message(*message);
  return std::pair(std::string(header),
                   at::from_blob(
                       const_cast<char*>(payload.data()), {std::ssize(payload)},
                       [message](void* /*data*/) {}, at::kByte));
}

std::shared_ptr<CallProgram> load_here(remote::Job& job, const std::string& message) {
  return job.load(std::get<remote::LoadProgram>(remote::read_commands(message).commands.at(0)));
}

// No signal handler runs between sending and running, so the workers never wait in vain.
CallResult run_with_workers(remote::Job& job, const std::map<int, std::string>& messages,
                            Call& call, CallPhase phase,
                            const std::vector<std::vector<py::object>>& given) {
  const std::vector<Tensors> gradients = output_gradients(given);
  const py::gil_scoped_release released;
  for (const auto& [process, message] : messages) {
    job.send(process, message);
  }
  try {
    return job.runner().run(call, phase, gradients);
  } catch (const Error&) {
    job.check();
    throw;
  }
}

}  // namespace

void bind_remote(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  module.attr("RANKS_PER_PROCESS") = remote::kRanksPerProcess;
  module.def("ranks_of_process", &ranks_of_process);
  module.def("dtype_names", [] {
    std::vector<std::string_view> names;
    for (const DtypeEntry& entry : kDtypeTable) {
      names.push_back(entry.name);
    }
    return names;
  });
  module.def("checksum", [](const py::handle& tensor) {
    const at::Tensor bytes = original_tensor(tensor);
    const py::gil_scoped_release released;
    return remote::checksum_of(bytes);
  });
  py::class_<remote::Job>(module, "Job")
      .def(py::init([](const std::optional<WorldPlace>& place,
                       const std::vector<std::string>& devices, const std::string& config,
                       bool measures) {
        const py::gil_scoped_release released;
        return std::make_unique<remote::Job>(place.value_or(WorldPlace{}), devices,
                                             config_from_json(config).parallel.timeout(), measures);
      }))
      .def("hardware", [](const remote::Job& job) { return to_json(job.hardware(), -1); })
      .def("send", &remote::Job::send, without_gil)
      .def("receive", &receive_reply, without_gil)
      .def("check", &remote::Job::check)
      .def("load", &load_here, without_gil)
      .def("run", &run_with_workers)
      .def(
          "regroup",
          [](remote::Job& job) {
            const Regrouping regrouping = job.regroup();
            return std::pair(regrouping.lost, regrouping.cause);
          },
          without_gil)
      .def("leave", &remote::Job::leave, without_gil);
}

}  // namespace millrace
