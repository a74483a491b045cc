// Samples that were prepared elsewhere, such as tokenized text, in one safetensors file. It holds
// train.input, train.target, test.input and test.target, and is read into memory.
#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "millrace/base/safetensors_header.h"
#include "millrace/data/dataset.h"
#include "millrace/data/fingerprint.h"
#include "millrace/tools/readers/internal/data_path.h"
#include "millrace/tools/readers/internal/mapped_file.h"

namespace millrace {
namespace {

constexpr int64_t kMostTensorClasses = 1'000'000;
constexpr int64_t kTensorBlocksFingerprinted = 1024;

class TensorFileSplit final : public Dataset {
 public:
  TensorFileSplit(Batch samples, int64_t classes) : all_(std::move(samples)), classes_(classes) {}

  int64_t size() const override { return all_.samples(); }
  TensorSpec input() const override { return spec_of(all_.input); }
  TensorSpec target() const override { return spec_of(all_.target); }
  int64_t num_classes() const override { return classes_; }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    const at::Tensor rows = at::empty({count}, at::kLong);
    std::copy_n(indices, count, rows.data_ptr<int64_t>());
    const at::Tensor chosen = all_.input.index_select(0, rows);
    return {chosen.is_floating_point() ? chosen.to(dtype) : chosen,
            all_.target.index_select(0, rows)};
  }

  std::string fingerprint() const override {
    internal::DataDigest digest("tensors");
    for (const at::Tensor& tensor : {all_.input, all_.target}) {
      const auto* bytes = static_cast<const char*>(tensor.const_data_ptr());
      digest.add_sampled(static_cast<int64_t>(tensor.nbytes()), kTensorBlocksFingerprinted,
                         [bytes](int64_t offset, int64_t count, char* out) {
                           std::memcpy(out, bytes + offset, static_cast<std::size_t>(count));
                         });
    }
    return digest.hex();
  }

 private:
  static TensorSpec spec_of(const at::Tensor& tensor) {
    return {tensor.sizes().slice(1).vec(), tensor.scalar_type()};
  }

  Batch all_;
  int64_t classes_;
};

class TensorFileReader {
 public:
  explicit TensorFileReader(const std::string& path) : path_(path), file_(path) {
    const ReadBytes read_bytes = [this](uint64_t offset, std::size_t bytes, void* out) {
      file_.read(static_cast<int64_t>(offset), static_cast<int64_t>(bytes),
                 static_cast<char*>(out));
    };
    entries_ = read_safetensors_header(static_cast<uint64_t>(file_.size()), read_bytes, path);
  }

  Batch samples(const std::string& split) {
    Batch batch{read(split + ".input", true), read(split + ".target", false)};
    if (batch.target.size(0) != batch.samples()) {
      fail(split + ".target",
           fmt::format("expected {} samples, found {}", batch.samples(), batch.target.size(0)));
    }
    return batch;
  }

  void reject_unused_tensors() const {
    for (const SafetensorsEntry& entry : entries_) {
      const std::string& name = entry.name;
      if (name != "train.input" && name != "train.target" && name != "test.input" &&
          name != "test.target") {
        fail(name, "only inputs and targets are used; remove the tensor to train without it");
      }
    }
  }

  // One more than the largest integer that was read.
  int64_t classes() const { return classes_; }

  [[noreturn]] void fail(const std::string& name, const std::string& message) const {
    throw Error(ErrorCode::kBadFile, message).in_file(path_).at_key(name);
  }

 private:
  at::Tensor read(const std::string& name, bool is_input) {
    const auto entry = std::ranges::find(entries_, name, &SafetensorsEntry::name);
    if (entry == entries_.end() || entry->shape.empty() || entry->begin == entry->end) {
      fail(name, "expected a tensor of this name, with at least one sample");
    }
    const bool is_integer = entry->dtype == "I64";
    if (!is_integer && !(is_input && entry->dtype == "F32")) {
      fail(name,
           fmt::format("expected {}int64, found {}", is_input ? "float32 or " : "", entry->dtype));
    }
    at::Tensor tensor = at::empty(entry->shape, is_integer ? at::kLong : at::kFloat);
    file_.check_size();
    file_.read(entry->begin, entry->end - entry->begin, static_cast<char*>(tensor.data_ptr()));
    if (is_integer) {
      const auto least = tensor.min().item<int64_t>();
      const auto most = tensor.max().item<int64_t>();
      if (least < 0 || most >= kMostTensorClasses) {
        fail(name, fmt::format("expected classes or tokens from 0 to {}, found {}",
                               kMostTensorClasses - 1, least < 0 ? least : most));
      }
      classes_ = std::max(classes_, most + 1);
    }
    return tensor;
  }

  std::string path_;
  internal::MappedFile file_;
  std::vector<SafetensorsEntry> entries_;
  int64_t classes_ = 0;
};

}  // namespace

DataSplits tensor_file(Reader& options, uint64_t /*seed*/) {
  const std::string path = options.text("path", "");
  if (path.empty()) {
    throw options.error("path", "expected the path of a safetensors file");
  }
  TensorFileReader file(internal::absolute_data_path(path));
  const Batch train = file.samples("train");
  const Batch test = file.samples("test");
  if (options.boolean("strict", true)) {
    file.reject_unused_tensors();
  }
  DataSplits splits;
  splits.train = std::make_unique<TensorFileSplit>(train, file.classes());
  splits.test = std::make_unique<TensorFileSplit>(test, file.classes());
  const auto check = [&file](const char* name, const TensorSpec& wanted, const TensorSpec& found) {
    if (wanted != found) {
      file.fail(name, fmt::format("expected samples of {}, as for training, found {}",
                                  to_string(wanted), to_string(found)));
    }
  };
  check("test.input", splits.train->input(), splits.test->input());
  check("test.target", splits.train->target(), splits.test->target());
  return splits;
}

}  // namespace millrace
