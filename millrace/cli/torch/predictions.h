// The answers of `millrace predict` as text, JSON, CSV and safetensors (docs/predict.md). They
// arrive in parts, and memory does not grow with their number.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "millrace/cli/torch/spool.h"
#include "millrace/core/report/output.h"
#include "millrace/data/dataset.h"

namespace millrace::cli {

// Of consecutive samples of one input file. Only a file's last part may have a single sample.
struct Predictions {
  std::string file;
  int64_t first = 0;  // the first sample's number in the file
  int64_t samples = 0;
  std::vector<std::string> ids{};  // one per sample, or none
  std::string id_name{};
  std::vector<at::Tensor> outputs{};
};

// Prints a line for each of the first `max_lines` samples. `dataset` explains the outputs, and may
// be null.
class PredictionPrinter {
 public:
  PredictionPrinter(const Dataset* dataset, Output& output, int64_t max_lines)
      : dataset_(dataset), output_(output), max_lines_(max_lines) {}

  void add(const Predictions& part);
  int64_t num_unprinted() const {
    return num_samples_ > max_lines_ ? num_samples_ - max_lines_ : 0;
  }
  // With --json, prints one object with all `predictions` and with the members of `rest`.
  void print_document(const Value& rest);

 private:
  const Dataset* dataset_;
  Output& output_;
  int64_t max_lines_;
  int64_t num_samples_ = 0;
  Spool json_;  // a failure must leave standard output to the error
};

// The file of --out, which appears only in commit().
class PredictionFile {
 public:
  virtual ~PredictionFile() = default;
  // Throws Error(kInvalidArgument) if the shapes do not fit the format or the earlier parts.
  virtual void add(const Predictions& part) = 0;
  // After at least one part. Returns warnings.
  virtual std::vector<std::string> commit(const std::string& path) = 0;
};

// CSV or safetensors, by the suffix.
std::unique_ptr<PredictionFile> prediction_file_for(const std::string& path,
                                                    const Dataset* dataset);

}  // namespace millrace::cli
