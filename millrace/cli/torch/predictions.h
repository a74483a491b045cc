// The answers of `millrace predict` as text, JSON, CSV and safetensors (docs/predict.md).
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/data/dataset.h"
#include "millrace/report/output.h"

namespace millrace::cli {

// Of one input file.
struct Predictions {
  std::string file;
  int64_t samples = 0;
  std::vector<std::string> ids{};  // one per sample, or none
  std::string id_name{};
  std::vector<at::Tensor> outputs{};
};

// `dataset` explains the outputs, and may be null. Prints one line per sample and appends one JSON
// object per sample to `answers`.
void report_predictions(const Predictions& predictions, const Dataset* dataset, Output& output,
                        Value& answers);

// The content of an output file. Both throw Error(kInvalidArgument) if the shapes do not allow it.
std::string predictions_csv(const std::vector<Predictions>& parts, const Dataset* dataset);
std::string predictions_safetensors(const std::vector<Predictions>& parts, const Dataset* dataset);

// A warning if a spreadsheet would drop digits of an ID or a class name in the CSV, as of 007.
// Quotes do not prevent that, and a prefix would change the text for every other reader.
std::vector<std::string> spreadsheet_warnings(const std::vector<Predictions>& parts,
                                              const Dataset* dataset);

}  // namespace millrace::cli
