// Models that were converted from PyTorch. docs/model-folder.md describes their manifest.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "millrace/model/convert/signature.h"
#include "millrace/model/model.h"

namespace millrace {

enum class ModelPurpose { kTrain, kEvaluate, kPredict };
enum class TensorKind { kParameter, kBuffer, kConstant };

struct ConvertedTensor {
  TensorKind kind;
  // A constant, or the initial value of a parameter or buffer. If it is mapped from a file
  // (model/mapped_tensor.h), it has the file's dtype.
  at::Tensor value;
  std::vector<std::string> state_names;  // its keys in PyTorch's state dict
  at::ScalarType dtype;                  // that the graphs expect
};

// How a layer runs on a part of each sequence.
struct SequenceLayer {
  std::vector<int64_t> token_dims;  // per output; -1 for one that is not divided
  // A GraphLayer with one more input, the part's positions, and one more symbol, their number. Null
  // if the layer stays whole.
  std::shared_ptr<const Layer> part{};
  std::string why_whole{};
  int64_t key_value_bytes = 0;  // of one sample of the example's length
};

struct ConvertedParts {
  // `values` holds every tensor that the manifest names; they are shared, not copied.
  ConvertedParts(Reader& reader, const StateDict& values);

  // Throws Error(kBadFile) if there is no tensor of that name and kind.
  at::Tensor tensor(const std::string& name, TensorKind kind) const;
  StateDict tensors_of_kind(TensorKind kind) const;
  // Applies `rewrites` to a later conversion of the same module, so that its layers match.
  void repeat_rewrites(Model& model) const;

  ModelPurpose purpose;
  std::map<std::string, ConvertedTensor> tensors;
  BatchSignature signature;
  std::string whole_batch;  // why a batch cannot be divided; empty if it can
  std::string manifest;     // as JSON
  // One for each layer before any rewrite, or none if the manifest has no such graphs.
  std::vector<SequenceLayer> sequence_layers{};
  std::size_t length_symbol = 0;  // of those sequences

  // A training model's conversions in evaluation mode. Each is null until it is converted, which
  // may happen between the calls of a trainer.
  mutable std::shared_ptr<Model> evaluation;
  mutable std::shared_ptr<Model> prediction;
  // The changes that were made to the layers after conversion, in order.
  mutable std::vector<std::function<void(Model&)>> rewrites;
};

// Throws an Error with file and key if the manifest is damaged or does not fit `tensors`.
Model converted_model(const Document& manifest, const StateDict& tensors);

// The model that evaluates or predicts for `model`: itself, unless it was converted. Throws
// Error(kUnsupported) if those graphs are missing, and kBadFile if their layers are other ones.
const Model& model_for(const Model& model, ModelPurpose purpose);

// Renames a model's parameters and buffers as its user knows them. A converted model gets the keys
// of PyTorch's state dict, with tied, frozen and unused parameters.
StateDict public_state(const Model& model, const StateDict& trained);

}  // namespace millrace
