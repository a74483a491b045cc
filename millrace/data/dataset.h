// Dataset: samples by index. The order they are used in is data/order.h's business, whatever the
// number of workers.
//
// Thread rule: const methods may run in several threads at once.
#pragma once

#include <ATen/core/Tensor.h>

#include <any>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/sample_size.h"
#include "millrace/model/batch.h"
#include "millrace/model/layer.h"

namespace millrace {

// Per channel, the input values of a black and of a white pixel.
struct PixelRange {
  std::vector<double> black{};
  std::vector<double> white{};
};

// Of a regression. The model is trained on (label - mean) / deviation.
struct TargetScale {
  std::string name{};  // of the label
  double mean = 0;
  double deviation = 1;
};

// The samples of one file, ready for the model.
struct InputSamples {
  at::Tensor input;                  // see Dataset::read_input
  std::vector<std::string> ids{};    // one per sample, or none
  std::string id_name{};             // of their column; may be empty
  std::vector<std::string> notes{};  // lines for the user, such as on imputed values
};

struct DataSplits;

// Turns files into a model's input, with everything that was fitted to the training data. It is
// saved in checkpoints and exports, and DataEntry::restore rebuilds it without that data.
class Preprocessor {
 public:
  virtual ~Preprocessor() = default;
  // A JSON object that is equal wherever the data is stored, so it holds no paths.
  virtual Value describe() const = 0;
  // Without augmentation. Throws Error(kBadFile) if the file does not fit.
  virtual InputSamples read(const std::string& file) const = 0;
  // Like DataEntry::make, but applies this instead of fitting again. Nothing if make fits nothing.
  virtual std::optional<DataSplits> load(Reader& options, uint64_t seed) const;
};

class Dataset {
 public:
  virtual ~Dataset() = default;
  virtual int64_t size() const = 0;
  virtual TensorSpec input() const = 0;  // dtype float32, or int64 such as tokens
  virtual TensorSpec target() const = 0;
  virtual int64_t num_classes() const = 0;  // of targets; of tokens too, where the input is such
  // Samples at indices[0..count), converted to `dtype`.
  virtual Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const = 0;
  virtual TensorSpecs extra_inputs() const { return {}; }  // of Batch::extra, for ModelRequest
  // Of variable-length data: a sample's size without padding. It must be cheap and never change.
  virtual std::optional<SampleSize> sample_size(int64_t /*index*/) const { return std::nullopt; }
  // The samples as an epoch of training sees them, where they are changed at random: keyed by these
  // and the sample's index, so that they are the same for every layout. Null: as they are. It must
  // not outlive this.
  virtual std::unique_ptr<Dataset> in_epoch(uint64_t /*seed*/, int64_t /*epoch*/) const {
    return nullptr;
  }
  // A new file of this dataset's kind as samples [N, ...], prepared as in training but without
  // augmentation. Builtin datasets return real values as float64, which converts exactly to what
  // get() gives in either dtype. Throws Error(kBadFile) if the file does not fit.
  virtual at::Tensor read_input(const std::string& file) const {
    if (const Preprocessor* own = preprocessor()) {
      return own->read(file).input;
    }
    throw Error(ErrorCode::kUnsupported,
                "this run's dataset cannot read single files; pass the model's inputs in a "
                ".safetensors file")
        .in_file(file);
  }
  virtual std::string class_name(int64_t index) const { return std::to_string(index); }
  // A digest of the samples and their order, equal wherever the data is stored. Processes and
  // resumed runs compare it. Empty: a few samples are read and digested instead.
  virtual std::string fingerprint() const { return ""; }
  // Samples per class, of num_classes() entries. Empty: unknown, or the targets are no classes.
  virtual std::vector<int64_t> class_counts() const { return {}; }
  virtual PixelRange pixel_range() const { return {}; }  // empty: unknown, or no images
  // What a method needs beside the samples, such as the graph whose nodes they are.
  virtual std::any method_data() const { return {}; }
  // It lives as long as this dataset. Null: a saved run loads its data again to predict.
  virtual const Preprocessor* preprocessor() const { return nullptr; }
  virtual std::optional<TargetScale> target_scale() const { return std::nullopt; }
};

struct DataSplits {
  std::unique_ptr<Dataset> train;
  std::unique_ptr<Dataset> test;
  std::vector<std::string> notes{};  // lines for the user about what was read
};

inline std::optional<DataSplits> Preprocessor::load(Reader& /*options*/, uint64_t /*seed*/) const {
  return std::nullopt;
}

struct DataEntry {
  std::string name;
  std::string text;
  std::string options;  // "key=default ..." as in model/builtin.def
  std::function<DataSplits(Reader& options, uint64_t seed)> make;
  // The inverse of Preprocessor::describe(). It opens no file. Unset if the data itself is needed.
  std::function<std::unique_ptr<Preprocessor>(Reader& description)> restore{};
};
// The builtins, then what the program added.
const std::vector<DataEntry>& datasets();
// For a program with data of its own (cli/torch/program.h), before anything else runs: not
// thread-safe. Throws Error(kInvalidArgument) when the name is taken.
void add_dataset(DataEntry entry);
const DataEntry& find_dataset(const std::string& name);

}  // namespace millrace
