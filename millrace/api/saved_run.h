// Reads the result of training from a run folder or a checkpoint: its weights, or its predictions.
// A run folder stands for its latest checkpoint. Failures throw millrace::Error.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/data/dataset.h"
#include "millrace/model/model.h"
#include "millrace/runtime/checkpoint/export.h"

namespace millrace {

struct CheckpointExport {
  std::string checkpoint;
  int64_t step = 0;
  ExportedFiles files;
};
// Writes the parameters, buffers and preprocessing as safetensors, holding one tensor at a time.
// WeightsExporter explains `path` and `max_shard_bytes`. It overwrites no file of the run or its
// data. Warnings, as of Predictor::notes(), are appended to `notes`.
CheckpointExport export_checkpoint(const std::string& run_or_checkpoint, const std::string& path,
                                   int64_t max_shard_bytes = 0,
                                   std::vector<std::string>* notes = nullptr);

// A trained model in evaluation mode. Use one from one thread.
class Predictor {
 public:
  explicit Predictor(const std::string& run_or_checkpoint);
  ~Predictor();
  Predictor(Predictor&&) noexcept;
  Predictor& operator=(Predictor&&) noexcept;

  const RunConfig& config() const;
  // The run's training set; null for a run from Python. Its shapes, class names and preprocessor
  // come from the checkpoint; only its samples need the training files.
  const Dataset* dataset() const;
  const Model& model() const;
  int64_t step() const;  // of the checkpoint
  // One parameter or buffer of the checkpoint, by a name of state_names().
  at::Tensor read_tensor(const std::string& name);
  // The model's inputs, in the order that predict() takes them.
  std::vector<std::string> input_names() const;
  // How the data has changed, for a run that must read it again: one on a graph, or one whose
  // checkpoint has no preprocessing.
  const std::vector<std::string>& notes() const;
  // Throws Error(kInvalidArgument) if `path` is a file of the run or its data.
  void check_output(const std::string& path) const;

  // If the model's input lists samples, translates their IDs in the user's files for predict().
  // Any other input is returned as it is.
  InputSamples resolve_ids(const at::Tensor& input) const;
  // The model's outputs for a batch of any size. Dimension 0 is the batch. The input of a graph
  // model is a list of node numbers.
  std::vector<at::Tensor> predict(const std::vector<at::Tensor>& inputs);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace millrace
