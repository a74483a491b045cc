// The calls that a callback may make, as every process runs them. Trainer has checked the
// arguments.
#include <set>

#include "millrace/api/internal/arguments.h"
#include "millrace/api/internal/trainer_impl.h"
#include "millrace/methods/gnn/torch/data/graph_batch.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/methods/ppll/torch/local_learning.h"
#include "millrace/model/graph/converted.h"

namespace millrace {

void Trainer::Impl::serve(const ForwardedCall& call) {
  const std::string& method = call.method;
  if (method == "state_dict" || method == "optimizer_state" || method == "read_state") {
    read_state({});
  } else if (method == "load_state") {
    loop().load({});
  } else if (method == "evaluate" && call.words.empty()) {
    BatchList unread({});
    loop().evaluate(unread);
  } else if (method == "evaluate") {
    loop().evaluate(call.words.front() == "test" ? *run().data().test : *run().data().train);
  } else if (method == "predict") {
    prediction_of(internal::in_order(call.tensors))();
  } else if (method == "compute_gradients") {
    loop().compute_gradients(batch_of(internal::in_order(call.tensors)));
  } else if (method == "set_update") {
    set_update(call.words.front().empty() ? Update()
                                          : [](const StepGradients&) { return StateDict(); });
  } else if (method == "set_graphs") {
    set_graphs(call.words.front(), call.tensors);
  } else if (method == "set_training_graphs") {
    loop().set_training_graphs(call.words.front(), call.tensors);
  } else if (method == "save_checkpoint") {
    save(call.words.front());
  } else {
    MILLRACE_CHECK(method == "export_weights", method);
    export_weights("", 0);
  }
}

StateDict Trainer::Impl::read_state(const std::vector<std::string>& names) {
  const std::set<std::string> wanted(names.begin(), names.end());
  Session& session = loop().session();
  StateDict state;
  StateTransfer(session.world(), session.state_pieces())
      .run([&](const std::string& name) { return wanted.contains(name); },
           [&](const TensorEntry& entry, const at::Tensor& tensor) { state[entry.name] = tensor; });
  return state;
}

std::function<Tensors()> Trainer::Impl::prediction_of(const Tensors& inputs) {
  if (run().plan.graph.method != GraphMethod::kNoGraph) {
    return [this, nodes = checked_nodes(node_splits(*run().data().train).num_nodes, inputs)] {
      return Tensors{loop().session().predict_nodes(nodes)};
    };
  }
  return [this, batches = internal::prediction_batches(inputs, run().model(),
                                                       run().config.train.batch)]() mutable {
    const std::vector<Tensors> outputs = loop().predict(batches);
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
  loop().check_custom_update();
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
  insert_local_heads(*model, parts.local_heads);
  const bool evaluates = model->converted->purpose == ModelPurpose::kEvaluate;
  (evaluates ? parts.evaluation : parts.prediction) = std::move(model);
}

std::optional<Error> Trainer::Impl::export_weights(const std::string& path,
                                                   int64_t max_shard_bytes) {
  return export_session(loop().session(), run().model(), path, max_shard_bytes, run().identity);
}

}  // namespace millrace
