// The model and data of a run, made by the registries from [model] and [data].
#pragma once

#include <optional>
#include <string>

#include "millrace/core/run_config.h"
#include "millrace/data/dataset.h"
#include "millrace/model/model.h"

namespace millrace {

struct Workload {
  DataSplits data;
  Model model;
  // The batches come from the caller's streams, and data.train holds only an example to profile.
  bool streamed = false;
  StateDict
      initial{};  // by checkpoint name: replaces the model's and the optimizer's initial values
  bool model_holds_data = false;  // its weights mean nothing with other training samples
  std::string preprocessing{};    // describes the data as it was read; see docs/predict.md
};

DataSplits make_data(const RunConfig& config);

// Measures nothing. With [emulate] profile, the model is made from that profile.
Workload load_workload(const RunConfig& config);

// The same with a saved run's Workload::preprocessing in place of a new fit.
Workload reload_workload(const RunConfig& config, const Document& preprocessing);

// A saved run's model, and a training set of `samples` samples that reads its files only if it is
// asked for them. There is no test set. Nothing if the dataset has no DataEntry::restore.
std::optional<Workload> restore_workload(const RunConfig& config, const Document& preprocessing,
                                         int64_t samples, const StateDict& data_tensors);

// Reads a folder that millrace.convert wrote (docs/model-folder.md). Its tensors are mapped, so
// the weights file must not be changed while the model lives.
Model read_model_folder(const std::string& folder, CpuKernels kernels = CpuKernels::kAuto);

// Throws Error(kInvalidArgument) if the model's shapes do not fit each other or the data.
void check_fit(const Model& model, const Dataset& data);

}  // namespace millrace
