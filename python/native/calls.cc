// _native.Runner: the workers behind millrace.parallelize. Its calls do not hold the GIL.
#include "python/native/calls.h"

#include <ATen/ops/from_blob.h>

#include <algorithm>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/heap.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/model/convert/called_model.h"
#include "millrace/model/convert/signature.h"
#include "millrace/runtime/call/input_stream.h"
#include "millrace/runtime/call/runner.h"
#include "millrace/runtime/call/snapshot.h"
#include "millrace/runtime/worker/dealer.h"
#include "python/native/arguments.h"
#include "python/native/bindings.h"

namespace millrace {
namespace {

// Returns the tensors with their own storages. Needs the GIL.
StateDict originals(const py::dict& tensors) {
  StateDict result;
  for (const auto& [name, tensor] : tensors) {
    result[name.cast<std::string>()] = original_tensor(tensor);
  }
  return result;
}

// Returns views of the tensors for the workers, which only read them. It avoids DLPack, because a
// Snapshot would count that export as a write.
StateDict read_only_views(const py::dict& tensors) {
  const py::gil_scoped_acquire gil;
  StateDict views;
  for (const auto& [name, given] : tensors) {
    const at::Tensor tensor = borrowed_tensor(given);
    views[name.cast<std::string>()] = at::from_blob(
        const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(),
        [owner = tensor.storage()](void* /*data*/) {}, tensor.options(), tensor.device());
  }
  return views;
}

// A CallRunner whose ranks are threads of this process.
class BoundRunner {
 public:
  explicit BoundRunner(const std::string& config)
      : config_(config_from_json(config)),
        world_(config_.parallel.workers, config_.parallel.timeout()),
        runner_(world_) {
    keep_freed_memory();
  }

  // Builds the program of this process's ranks. Without a plan, one rank runs two microbatches.
  std::shared_ptr<CallProgram> load(const CallGraphs& graphs, const py::dict& tensors,
                                    const std::optional<std::string>& document) const {
    Model model = model_of(graphs, tensors);
    model.kernels = config_.train.kernels;
    Plan plan;
    if (document) {
      plan = plan_from(parse_json(*document, "the plan"));
    } else {
      plan.microbatches = 2;
      plan.stages = {{model.layer_names(), {0}}};
    }
    return std::make_shared<CallProgram>(std::move(model), std::move(plan), world_.local_ranks(),
                                         CallOptions{boundary_codec_of(config_.parallel)});
  }

  CallResult run(Call& call, CallPhase phase, const std::vector<std::vector<py::object>>& given) {
    const std::vector<Tensors> gradients = output_gradients(given);
    const py::gil_scoped_release released;
    return runner_.run(call, phase, gradients);
  }

 private:
  RunConfig config_;
  InprocWorld world_;
  CallRunner runner_;
};

}  // namespace

Model model_of(const CallGraphs& graphs, const py::dict& tensors) {
  return called_model(parse_json(graphs.first, "the converted model"), read_only_views(tensors),
                      graphs.second);
}

std::vector<Tensors> output_gradients(const std::vector<std::vector<py::object>>& given) {
  std::vector<Tensors> gradients;
  for (const std::vector<py::object>& of_microbatch : given) {
    Tensors& own = gradients.emplace_back();
    for (const py::object& gradient : of_microbatch) {
      own.push_back(shared_tensor(gradient));
    }
  }
  return gradients;
}

void bind_calls(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  py::enum_<CallPhase>(module, "Phase")
      .value("FORWARD", CallPhase::kForward)
      .value("BACKWARD", CallPhase::kBackward)
      .value("BOTH", CallPhase::kBoth);
  py::class_<CallProgram, std::shared_ptr<CallProgram>>(module, "Program")
      .def("runs_on_caller", &runs_on_caller)
      .def("microbatches_by_rank", [](const CallProgram& program) {
        const LoweredSchedule& schedule = program.schedule();
        std::map<int, std::set<int64_t>> found;
        for (int stage = 0; stage < schedule.num_stages; ++stage) {
          auto rank = schedule.stage_ranks[stage].begin();
          for (const std::vector<int64_t>& own : microbatches_by_replica(schedule, stage)) {
            found[*rank++].insert(own.begin(), own.end());
          }
        }
        return found;
      });
  py::class_<Call, std::shared_ptr<Call>>(module, "Call")
      .def(py::init([](std::shared_ptr<CallProgram> program, const py::dict& tensors,
                       const Batch& batch, const std::vector<int64_t>& shares, uint64_t seed,
                       std::optional<int64_t> max_filled) {
        return std::make_shared<Call>(std::move(program), read_only_views(tensors),
                                      tensors_of(batch), std::vector<int64_t>(), seed, max_filled,
                                      shares);
      }))
      .def("stream_inputs",
           [](Call& call, int rank, std::vector<int> inputs, std::vector<int64_t> microbatches) {
             call.input_routes.push_back({rank, std::move(inputs), std::move(microbatches)});
           })
      .def("claim_spare_memory",
           [](Call& call, double growth, int processes) {
             call.spare_memory = {growth, processes};
           })
      .def("live_shares", &Call::live_shares)
      .def_readwrite("sends_weights", &Call::sends_weights)
      .def_readwrite("is_timed", &Call::is_timed)
      .def_readwrite("keeps_gradients", &Call::keeps_gradients)
      .def_property_readonly("sizes", [](const Call& call) {
        std::vector<int64_t> sizes(call.microbatches.size());
        std::ranges::transform(call.microbatches, sizes.begin(), &Call::Microbatch::samples);
        return sizes;
      });
  py::class_<CallResult>(module, "Result")
      .def_readonly("outputs", &CallResult::outputs)
      .def_readonly("weight_gradients", &CallResult::weight_gradients)
      .def_readonly("input_gradients", &CallResult::input_gradients)
      .def_readonly("codec_warning", &CallResult::codec_warning);
  py::class_<Snapshot>(module, "Snapshot")
      .def(py::init([](const py::dict& tensors, const std::set<std::string>& unread) {
        return std::make_unique<Snapshot>(originals(tensors), unread);
      }))
      .def("copies", &Snapshot::copies)
      .def_static("unwatchable_bytes", [](const py::dict& tensors) {
        return Snapshot::unwatchable_bytes(originals(tensors));
      });
  module.def("input_message_bytes", [](const py::handle& samples) {
    return input_message(borrowed_tensor(samples)).nbytes();
  });
  module.def("write_stamps", [](const py::list& tensors) {
    std::vector<int64_t> stamps;
    for (const py::handle& tensor : tensors) {
      stamps.push_back(write_stamp(borrowed_tensor(tensor)));
    }
    return stamps;
  });
  py::class_<BoundRunner>(module, "Runner")
      .def(py::init([](const std::string& config) {
        const py::gil_scoped_release released;
        return std::make_unique<BoundRunner>(config);
      }))
      .def("load", &BoundRunner::load, without_gil)
      .def("run", &BoundRunner::run);
}

}  // namespace millrace
