// millrace predict
#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <limits>
#include <utility>

#include "millrace/api/saved_run.h"
#include "millrace/base/paths.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/predict_benchmark.h"
#include "millrace/cli/torch/predictions.h"
#include "millrace/cli/torch/warnings.h"
#include "millrace/data/streaming_preprocessor.h"
#include "millrace/runtime/checkpoint/safetensors.h"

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

// Records the samples' IDs, and prints their notes.
Tensors inputs_of_samples(InputSamples samples, Predictions& predictions, Warnings& warnings) {
  predictions.ids = std::move(samples.ids);
  predictions.id_name = std::move(samples.id_name);
  warnings.add_data_notes(samples.notes);
  return {samples.input};
}

// Sets the number of samples, and converts the input to the model's dtype.
Tensors checked_inputs(const Predictor& predictor, Tensors inputs, Predictions& predictions) {
  if (inputs.empty() || inputs[0].dim() == 0 || inputs[0].size(0) == 0) {
    throw Error(ErrorCode::kBadFile, "expected at least one sample along dimension 0, found none")
        .in_file(predictions.file);
  }
  predictions.samples = inputs[0].size(0);
  if (predictor.dataset() != nullptr && inputs[0].is_floating_point()) {
    inputs[0] = inputs[0].to(float_dtype(predictor.config().train.dtype));
  }
  return inputs;
}

// Null unless the file is a table.
const StreamingPreprocessor* table_reader_of(const Predictor& predictor, const std::string& file) {
  return predictor.dataset() == nullptr || has_suffix(file, ".safetensors")
             ? nullptr
             : dynamic_cast<const StreamingPreprocessor*>(predictor.dataset()->preprocessor());
}

// Reads `predictions.file`, and sets the number of samples and their IDs.
Tensors read_inputs(const Predictor& predictor, const TextEncoding& encoding,
                    Predictions& predictions, Warnings& warnings) {
  const std::string& file = predictions.file;
  const Dataset* dataset = predictor.dataset();
  Tensors inputs;
  if (has_suffix(file, ".safetensors")) {
    inputs = read_named_inputs(file, predictor.input_names());
    if (dataset != nullptr && !inputs.empty()) {
      inputs[0] = resolve_input_ids(predictor, inputs[0], predictions);
    }
  } else if (const StreamingPreprocessor* tables = table_reader_of(predictor, file)) {
    tables->read_parts(file, encoding, std::numeric_limits<int64_t>::max(),
                       [&](InputSamples samples) {
                         inputs = inputs_of_samples(std::move(samples), predictions, warnings);
                       });
  } else if (dataset != nullptr && dataset->preprocessor() != nullptr) {
    inputs = inputs_of_samples(dataset->preprocessor()->read(file), predictions, warnings);
  } else if (dataset != nullptr) {
    inputs = {dataset->read_input(file)};
  } else {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("this run's data was prepared by its own program; pass the model's "
                            "inputs ({}) in a .safetensors file",
                            join(predictor.input_names(), ", ")))
        .in_file(file);
  }
  return checked_inputs(predictor, std::move(inputs), predictions);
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

// Whole batches, so that the results do not depend on the parts.
int64_t samples_per_part(const Predictor& predictor) {
  constexpr int64_t kMaxValues = int64_t{1} << 20;
  constexpr int64_t kMaxSamples = 4096;
  const int64_t batch = predictor.config().train.batch;
  const int64_t samples = std::clamp<int64_t>(
      kMaxValues / predictor.dataset()->input().sample_elements(), 2, kMaxSamples);
  return (samples + batch - 1) / batch * batch;
}

void predict_parts(Predictor& predictor, const std::string& file, const TextEncoding& encoding,
                   Warnings& warnings, const std::function<void(const Predictions&)>& visit) {
  const StreamingPreprocessor* streaming = table_reader_of(predictor, file);
  Predictions part{file};
  const auto predict = [&](const Tensors& inputs) {
    part.outputs = predict_file(predictor, inputs, file);
    visit(part);
    part.first += part.samples;
  };
  if (streaming == nullptr) {
    predict(read_inputs(predictor, encoding, part, warnings));
    return;
  }
  streaming->read_parts(file, encoding, samples_per_part(predictor), [&](InputSamples samples) {
    predict(checked_inputs(predictor, inputs_of_samples(std::move(samples), part, warnings), part));
  });
}

}  // namespace

int run_predict(const PredictArgs& args, Output& output) {
  check_not_an_input(args.output, args.files);
  Predictor predictor(args.dir);
  predictor.check_output(args.output);
  Warnings warnings(output);
  warnings.add(predictor.notes());
  const TextEncoding encoding{args.encoding, "--encoding"};
  if (args.benchmark) {
    const std::string& file = args.files.front();
    Predictions unused{file};
    const Tensors inputs = read_inputs(predictor, encoding, unused, warnings);
    benchmark_predict([&](const Tensors& batch) { predict_file(predictor, batch, file); }, inputs,
                      args, output);
    return 0;
  }
  constexpr int64_t kLinesBesideFile = 20;
  const std::unique_ptr<PredictionFile> written =
      args.output.empty() ? nullptr : prediction_file_for(args.output, predictor.dataset());
  PredictionPrinter printer(predictor.dataset(), output,
                            written ? kLinesBesideFile : std::numeric_limits<int64_t>::max());
  for (const std::string& file : args.files) {
    predict_parts(predictor, file, encoding, warnings, [&](const Predictions& part) {
      printer.add(part);
      if (written) {
        written->add(part);
      }
    });
  }
  Value document = Value::map();
  if (written) {
    if (printer.num_unprinted() > 0) {
      output.text(fmt::format("... and {} more\n", format_count(printer.num_unprinted())));
    }
    warnings.add(written->commit(args.output));
    warnings.check_name(args.output, "safetensors", {".safetensors", ".csv"});
    document.set("path", Value::of(args.output));
    output.text(fmt::format("wrote {}\n", args.output));
  }
  warnings.add_to(document);
  printer.print_document(document);
  return 0;
}

}  // namespace millrace::cli
