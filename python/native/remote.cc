// _native.Job: a script's connection to its workers, and the planning of where its layers go. Its
// waits do not hold the GIL.
#include <ATen/ops/from_blob.h>

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/base/dtypes.h"
#include "millrace/call/profile.h"
#include "millrace/planner/device_chain/fence.h"
#include "millrace/planner/weight_streaming.h"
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

std::string profile_graphs(const CallGraphs& graphs, const py::dict& tensors, const Batch& example,
                           int64_t samples, int threads, const std::string& config) {
  const py::gil_scoped_release released;
  const RunConfig keys = config_from_json(config);
  Model model = model_of(graphs, tensors);
  model.kernels = keys.train.kernels;
  return to_json(to_value(profile_call(model, example, samples, threads, keys.train)), -1);
}

// `request` has the fields of PlacementRequest, with the tables `config` for the codec. It may
// have `devices`, and a `boundary_codec` that replaces the name in `config`. Returns the plan as
// JSON and the other fields of LayerPlacement.
auto plan_placement(const std::string& json) {
  const Document document = parse_json(json, "the placement");
  const auto part = [&document](const char* key) {
    return Document{key, *document.root.find(key)};
  };
  Reader reader(document);
  const Profile profile = profile_from(part("profile"));
  const Cluster cluster = cluster_from(part("cluster"));
  PlacementRequest request{profile, cluster, reader.integer("batch"), reader.text("schedule")};
  if (reader.has("microbatches")) {
    request.microbatches = static_cast<int>(reader.integer("microbatches"));
  }
  if (reader.has("recompute")) {
    request.recompute = parse_recompute(reader.text("recompute"));
  }
  request.boundary_codec = boundary_codec_of(config_from_json(reader.text("config")).parallel);
  request.boundary_codec.name = reader.text("boundary_codec", request.boundary_codec.name);
  request.first_layers = static_cast<int>(reader.integer("first_layers", 1));
  request.last_layers = static_cast<int>(reader.integer("last_layers", 1));
  const std::vector<int64_t> given =
      reader.has("devices") ? reader.integers("devices") : std::vector<int64_t>();
  const auto flags = [&reader](const char* key) {
    const std::vector<int64_t> listed =
        reader.has(key) ? reader.integers(key) : std::vector<int64_t>();
    return std::vector<bool>(listed.begin(), listed.end());
  };
  request.streamed = flags("streamed");
  request.can_stream = flags("can_stream");
  request.prefers_last_layer = reader.boolean("prefers_last_layer", false);
  const std::vector<int> devices(given.begin(), given.end());
  LayerPlacement found;
  if (request.can_stream.empty()) {
    found = given.empty() ? place_layers(request) : schedule_placed_layers(request, devices);
  } else {
    const std::vector<double> limits = reader.numbers("resident_limits");
    found = given.empty() ? place_streamed_layers(request, limits)
                          : stream_layers(request, devices, limits);
  }
  found.streamed.resize(found.devices.size());
  std::vector<int64_t> memory;
  for (const MemoryUse& use : found.plan.memory) {
    memory.push_back(use.total());
  }
  return std::tuple(to_json(to_value(found.plan), -1), found.devices, found.step_s, memory,
                    found.sent_bytes, found.streamed, found.link_ratios);
}

// Of a cluster file: the bandwidth and latency between any two devices, and the groups that fast
// links join.
auto read_links(const std::string& path) {
  const Cluster cluster = cluster_from(read_document(path));
  std::map<std::pair<int, int>, std::pair<double, double>> links;
  for (int from = 0; from < cluster.num_devices(); ++from) {
    for (int to = 0; to < cluster.num_devices(); ++to) {
      if (from != to) {
        links[{from, to}] = {cluster.bandwidth_between(from, to),
                             cluster.latency_between(from, to)};
      }
    }
  }
  return std::pair(links, internal::fence_clusters(cluster, cluster.num_devices()));
}

}  // namespace

void bind_remote(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  module.attr("RANKS_PER_PROCESS") = remote::kRanksPerProcess;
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
  module.def("profile_call", &profile_graphs);
  module.def("plan_placement", &plan_placement, without_gil);
  module.def("read_links", &read_links);
  module.def("read_cluster", [](const std::string& path) {
    return to_json(to_value(cluster_from(read_document(path))), -1);
  });
  py::class_<remote::Job>(module, "Job")
      .def(py::init([](const std::optional<WorldPlace>& place,
                       const std::vector<std::string>& devices, const std::string& config) {
        const py::gil_scoped_release released;
        return std::make_unique<remote::Job>(place.value_or(WorldPlace{}), devices,
                                             config_from_json(config).parallel.timeout());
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
