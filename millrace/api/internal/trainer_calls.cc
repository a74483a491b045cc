// The calls that a callback may make, as every process runs them. Trainer has checked the
// arguments.
#include <set>
#include <utility>

#include "millrace/api/internal/arguments.h"
#include "millrace/api/internal/output_check.h"
#include "millrace/api/internal/trainer_impl.h"
#include "millrace/model/convert/converted.h"
#include "millrace/runtime/checkpoint/export.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/indexed_input.h"

namespace millrace {

void Trainer::Impl::serve(const ForwardedCall& call) {
  const std::string& method = call.method;
  if (method == "state_dict" || method == "optimizer_state" || method == "read_state") {
    read_state({});
  } else if (method == "load_state") {
    loop().runner().load({});
  } else if (method == "evaluate" && call.words.empty()) {
    BatchList unread({});
    loop().evaluator().evaluate(unread);
  } else if (method == "evaluate") {
    loop().evaluator().evaluate(call.words.front() == "test" ? *run().data().test
                                                             : *run().data().train);
  } else if (method == "predict") {
    prediction_of(internal::in_order(call.tensors))();
  } else if (method == "compute_gradients") {
    loop().runner().compute_gradients(batch_of(internal::in_order(call.tensors)));
  } else if (method == "set_update") {
    set_update(call.words.front().empty() ? Update()
                                          : [](const StepGradients&) { return StateDict(); });
  } else if (method == "set_graphs") {
    set_graphs(call.words.front(), call.tensors);
  } else if (method == "set_training_graphs") {
    loop().active().set_training_graphs(call.words.front(), call.tensors);
  } else if (method == "save_checkpoint") {
    save(call.words.front());
  } else {
    MILLRACE_CHECK(method == "export_weights", method);
    export_weights("", 0, {});
  }
}

StateDict Trainer::Impl::read_state(const std::vector<std::string>& names) {
  const std::set<std::string> wanted(names.begin(), names.end());
  const StepBackend& backend = loop().active().backend();
  StateDict state;
  StateTransfer(backend.world(), backend.read_state(/*divides=*/false))
      .run([&](const std::string& name) { return wanted.contains(name); },
           [&](const TensorEntry& entry, const at::Tensor& tensor) { state[entry.name] = tensor; });
  return state;
}

std::function<Tensors()> Trainer::Impl::prediction_of(const Tensors& inputs) {
  const IndexedInput* indexed = find_indexed_input(run().model());
  BatchList checked = [&] {
    if (indexed == nullptr) {
      return internal::prediction_batches(inputs, run().model(), run().config.train.batch);
    }
    return BatchList(
        {StepInput{batch_of({indexed->checked_indices(*run().data().train, inputs)})}});
  }();
  return [this, batches = std::move(checked)]() mutable {
    const std::vector<Tensors> outputs = loop().evaluator().predict(batches);
    if (outputs.empty()) {
      throw RecoverableError(Error(ErrorCode::kInterrupted, "the prediction was interrupted"));
    }
    return internal::joined_outputs(outputs);
  };
}

void Trainer::Impl::set_update(const Update& update) {
  if (!update) {
    control_.update = nullptr;
    return;
  }
  loop().runner().check_custom_update();
  control_.update = [update](const StateDict& gradients, double loss) {
    return update({loss, gradients});
  };
}

const ConvertedParts& Trainer::Impl::converted() const {
  if (workload_ == nullptr || workload_->model.converted == nullptr) {
    throw Error(ErrorCode::kInvalidArgument, "this trainer was not given a converted model");
  }
  return *workload_->model.converted;
}

void Trainer::Impl::set_graphs(const std::string& manifest, StateDict tensors) const {
  const ConvertedParts& parts = converted();
  for (const auto& [name, tensor] : parts.tensors) {
    tensors.emplace(name, tensor.value);
  }
  auto model = std::make_shared<Model>(
      converted_model(parse_json(manifest, "the converted model"), tensors));
  parts.repeat_rewrites(*model);
  const bool evaluates = model->converted->purpose == ModelPurpose::kEvaluate;
  (evaluates ? parts.evaluation : parts.prediction) = std::move(model);
}

std::optional<Error> Trainer::Impl::export_weights(const std::string& path, int64_t max_shard_bytes,
                                                   const std::vector<std::string>& sources) {
  World& world = loop().session().world();
  try {
    in_process_0(world, [&] {
      const internal::OutputCheck outputs(config_, {run_dir_, options_.resume}, sources);
      const WeightsExporter planned(run().model(), path, max_shard_bytes);
      for (const std::filesystem::path& file : planned.affected_files()) {
        outputs.check(file);
      }
    });
  } catch (const RecoverableError& refusal) {
    return Error(refusal);
  }
  return export_session(loop().session(), run().model(), path, max_shard_bytes, run().identity);
}

}  // namespace millrace
