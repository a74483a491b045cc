// _native.Job: a script's connection to its workers. Its waits do not hold the GIL.
#include <ATen/ops/from_blob.h>

#include <algorithm>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/base/dtypes.h"
#include "millrace/comm/transfers.h"
#include "millrace/hosts/remote/job.h"
#include "millrace/hosts/remote/weight_cache.h"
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

void send_to_workers(remote::Job& job, const std::map<int, std::string>& messages) {
  for (const auto& [process, message] : messages) {
    job.send(process, message);
  }
}

// No signal handler runs between sending and running, so the workers never wait in vain.
CallResult run_with_workers(remote::Job& job, const std::map<int, std::string>& messages,
                            Call& call, CallPhase phase,
                            const std::vector<std::vector<py::object>>& given) {
  const std::vector<Tensors> gradients = output_gradients(given);
  const py::gil_scoped_release released;
  send_to_workers(job, messages);
  try {
    if (phase == CallPhase::kBackward) {  // as in the workers
      job.accumulator().wait(0);
    }
    return job.runner().run(call, phase, gradients);
  } catch (const Error&) {
    job.check();
    throw;
  }
}

void accumulate_with_workers(remote::Job& job, const std::map<int, std::string>& messages,
                             int64_t sum, std::shared_ptr<Call> call,
                             const std::vector<std::vector<py::object>>& given, double scale) {
  std::vector<Tensors> gradients = output_gradients(given);
  const py::gil_scoped_release released;
  send_to_workers(job, messages);
  job.accumulator().add(sum, std::move(call), std::move(gradients), scale);
}

void exchange_with_workers(remote::Job& job, const std::map<int, std::string>& messages,
                           int64_t sum) {
  send_to_workers(job, messages);
  job.accumulator().exchange(sum);
}

// Returns the script's gradients of a sum, and its traces as JSON.
std::pair<StateDict, std::vector<std::string>> take_sum(remote::Job& job, int64_t sum) {
  try {
    SummedGradients taken = job.accumulator().take(sum);
    std::vector<std::string> traces;
    for (const Trace& trace : taken.traces) {
      traces.push_back(to_json(to_value(trace), -1));
    }
    return {std::move(taken.gradients), std::move(traces)};
  } catch (const Error&) {
    job.check();
    throw;
  }
}

// `payloads` are the workers' answers to the command "arrivals", in the order of their processes.
// The transfers' ends get the `ranks` of their processes.
Trace transfers_with_workers(const remote::Job& job, const std::vector<py::object>& payloads,
                             double seconds, const std::vector<int>& ranks) {
  std::vector<std::vector<FrameArrival>> logs = {job.arrivals(seconds)};
  for (const py::object& payload : payloads) {
    const at::Tensor bytes = borrowed_tensor(payload);
    std::vector<FrameArrival>& log = logs.emplace_back(bytes.nbytes() / sizeof(FrameArrival));
    std::copy_n(static_cast<const char*>(bytes.const_data_ptr()), log.size() * sizeof(FrameArrival),
                reinterpret_cast<char*>(log.data()));
  }
  Trace trace;
  trace.transfers = join_arrivals(logs);
  for (TraceTransfer& each : trace.transfers) {
    each.from = ranks.at(each.from);
    each.to = ranks.at(each.to);
  }
  return trace;
}

// Each order has a worker's rank, the bandwidth of its link, and its weights.
void start_prefetch(remote::Job& job,
                    const std::vector<std::tuple<int, double, std::vector<py::object>>>& given) {
  constexpr int64_t kBucketsPerChunk = 4;
  std::vector<remote::PrefetchOrder> orders;
  for (const auto& [rank, bytes_per_s, weights] : given) {
    orders.push_back({rank, kBucketsPerChunk * bucket_bytes_for(bytes_per_s)});
    for (const py::object& weight : weights) {
      orders.back().weights.push_back(shared_tensor(weight));
    }
  }
  const py::gil_scoped_release released;
  job.start_prefetch(std::move(orders));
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
  py::class_<remote::ProcessSpeed>(module, "ProcessSpeed")
      .def_readonly("flops_per_s", &remote::ProcessSpeed::flops_per_s)
      .def_readonly("machine", &remote::ProcessSpeed::machine)
      .def_readonly("machine_share", &remote::ProcessSpeed::machine_share);
  py::class_<remote::Job>(module, "Job")
      .def(py::init([](const std::optional<WorldPlace>& place,
                       const std::vector<std::string>& devices, const std::string& config,
                       bool measures) {
        const py::gil_scoped_release released;
        const ParallelConfig keys = config_from_json(config).parallel;
        WorldPlace own = place.value_or(WorldPlace{});
        own.encrypt = keys.encrypt;
        return std::make_unique<remote::Job>(
            own, devices, keys.timeout(),
            measures ? remote::Measurement::kSpeedsLater : remote::Measurement::kNone);
      }))
      .def("hardware", [](const remote::Job& job) { return to_json(job.hardware(), -1); })
      .def("processes_on_host", &remote::Job::processes_on_host)
      .def("settle_speeds", &remote::Job::settle_speeds, without_gil)
      .def("send", &remote::Job::send, without_gil)
      .def("receive", &receive_reply, without_gil)
      .def("transfers", &transfers_with_workers)
      .def("start_prefetch", &start_prefetch)
      .def("is_prefetching", &remote::Job::is_prefetching)
      .def("stop_prefetch", &remote::Job::stop_prefetch, without_gil)
      .def("check", &remote::Job::check)
      .def("load", &load_here, without_gil)
      .def("run", &run_with_workers)
      .def("accumulate", &accumulate_with_workers)
      .def("exchange", &exchange_with_workers, without_gil)
      .def("take", &take_sum, without_gil)
      .def(
          "await_passes",
          [](remote::Job& job, int64_t most_pending) { job.accumulator().wait(most_pending); },
          without_gil)
      .def("regroup", &remote::Job::regroup, without_gil)
      .def("admit", &remote::Job::admit, without_gil)
      .def("members", &remote::Job::members)
      .def("generation", &remote::Job::generation)
      .def("set_patience", &remote::Job::set_patience)
      .def("leave", &remote::Job::leave, without_gil);
}

}  // namespace millrace
