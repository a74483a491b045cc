// millrace predict
#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/api/saved_run.h"
#include "millrace/base/file.h"
#include "millrace/base/paths.h"
#include "millrace/base/text.h"
#include "millrace/checkpoint/safetensors.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/predict_benchmark.h"
#include "millrace/cli/torch/predictions.h"
#include "millrace/cli/torch/warnings.h"

namespace millrace::cli {
namespace {

using Tensors = std::vector<at::Tensor>;

// The tensors of a safetensors file in the order of `names`. Other tensors, such as labels, are
// ignored. A model's only input may have any name if the file holds nothing else.
Tensors read_named_inputs(const std::string& file, const std::vector<std::string>& names) {
  const std::vector<NamedTensor> stored = read_safetensors(file);
  if (stored.size() == 1 && names.size() == 1) {
    return {stored[0].tensor};
  }
  Tensors inputs;
  for (const std::string& name : names) {
    const auto found = std::ranges::find(stored, name, &NamedTensor::name);
    if (found == stored.end()) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("no tensor is named {}; the model's inputs are: {}", in_quotes(name),
                              join(names, ", ")))
          .in_file(file);
    }
    inputs.push_back(found->tensor);
  }
  return inputs;
}

// Translates an input that lists the IDs of samples, and records them.
at::Tensor resolve_input_ids(const Predictor& predictor, const at::Tensor& given,
                             Predictions& predictions) {
  try {
    InputSamples samples = predictor.resolve_ids(given);
    predictions.ids = std::move(samples.ids);
    predictions.id_name = std::move(samples.id_name);
    return samples.input;
  } catch (Error& error) {
    error.in_file(predictions.file);
    throw;
  }
}

// Reads `predictions.file`, and sets the number of samples and their IDs.
Tensors read_inputs(const Predictor& predictor, Predictions& predictions, Warnings& warnings) {
  const std::string& file = predictions.file;
  const Dataset* dataset = predictor.dataset();
  Tensors inputs;
  if (has_suffix(file, ".safetensors")) {
    inputs = read_named_inputs(file, predictor.input_names());
    if (dataset != nullptr && !inputs.empty()) {
      inputs[0] = resolve_input_ids(predictor, inputs[0], predictions);
    }
  } else if (dataset != nullptr && dataset->preprocessor() != nullptr) {
    InputSamples samples = dataset->preprocessor()->read(file);
    inputs = {samples.input};
    predictions.ids = std::move(samples.ids);
    predictions.id_name = std::move(samples.id_name);
    warnings.add_data_notes(samples.notes);
  } else if (dataset != nullptr) {
    inputs = {dataset->read_input(file)};
  } else {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("this run's data was prepared by its own program; pass the model's "
                            "inputs ({}) in a .safetensors file",
                            join(predictor.input_names(), ", ")))
        .in_file(file);
  }
  if (inputs.empty() || inputs[0].dim() == 0 || inputs[0].size(0) == 0) {
    throw Error(ErrorCode::kBadFile, "expected at least one sample along dimension 0, found none")
        .in_file(file);
  }
  predictions.samples = inputs[0].size(0);
  if (dataset != nullptr && inputs[0].is_floating_point()) {
    inputs[0] = inputs[0].to(float_dtype(predictor.config().train.dtype));
  }
  return inputs;
}

Tensors predict_file(Predictor& predictor, const Tensors& inputs, const std::string& file) {
  try {
    Tensors outputs = predictor.predict(inputs);
    MILLRACE_CHECK(!outputs.empty(), "a model has at least one output");
    return outputs;
  } catch (Error& error) {
    if (error.code() == ErrorCode::kInvalidArgument && !error.file()) {
      error.in_file(file);
    }
    throw;
  }
}

}  // namespace

int run_predict(const PredictArgs& args, Output& output) {
  check_not_an_input(args.output, args.files);
  Predictor predictor(args.dir);
  predictor.check_output(args.output);
  Warnings warnings(output);
  warnings.add(predictor.notes());
  if (args.benchmark) {
    const std::string& file = args.files.front();
    Predictions unused{file};
    const Tensors inputs = read_inputs(predictor, unused, warnings);
    benchmark_predict([&](const Tensors& batch) { predict_file(predictor, batch, file); }, inputs,
                      args, output);
    return 0;
  }
  Value answers = Value::list();
  std::vector<Predictions> parts;
  for (const std::string& file : args.files) {
    Predictions part{file};
    part.outputs = predict_file(predictor, read_inputs(predictor, part, warnings), file);
    report_predictions(part, predictor.dataset(), output, answers);
    if (!args.output.empty()) {
      parts.push_back(std::move(part));
    }
  }
  Value document = Value::map();
  document.set("predictions", std::move(answers));
  if (!parts.empty()) {
    const auto encode = has_suffix(args.output, ".csv") ? predictions_csv : predictions_safetensors;
    write_file_atomically(args.output, encode(parts, predictor.dataset()));
    if (has_suffix(args.output, ".csv")) {
      warnings.add(spreadsheet_warnings(parts, predictor.dataset()));
    }
    warnings.check_name(args.output, "safetensors", {".safetensors", ".csv"});
    document.set("path", Value::of(args.output));
    output.text(fmt::format("wrote {}\n", args.output));
  }
  warnings.add_to(document);
  output.document(document);
  return 0;
}

}  // namespace millrace::cli
