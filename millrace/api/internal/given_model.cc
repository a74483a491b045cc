#include "millrace/api/internal/given_model.h"

#include <utility>

#include "millrace/api/internal/arguments.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/indexed_input.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace::internal {

RunConfig config_of_given(RunConfig config, const Model& model) {
  if (config.emulates_model()) {
    throw Error(ErrorCode::kInvalidArgument, "a model was given, but [emulate] builds its own")
        .at_key("emulate.profile");
  }
  config.model = {};
  config.data = {};
  config.train.dtype = model.dtype() == at::kDouble ? "float64" : "float32";
  return checked_config(config, WorkloadSource::kCaller);
}

void check_model_takes(const Model& model, const char* what) {
  if (const IndexedInput* indexed = find_indexed_input(model)) {
    throw indexed->refusal(what);
  }
}

std::shared_ptr<Workload> streamed_workload(RunConfig& config, Model model, const Batch& example) {
  check_model(model);
  check_model_takes(model, "batches or streams");
  config = config_of_given(config, model);
  set_up_model(model, config);
  DataSplits data{dataset_of(example, model), nullptr};
  return std::make_shared<Workload>(Workload{std::move(data), std::move(model), true});
}

}  // namespace millrace::internal
