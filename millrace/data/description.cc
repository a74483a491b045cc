#include "millrace/data/description.h"

#include <fmt/format.h>

#include <algorithm>
#include <mutex>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/base/value_list.h"

namespace millrace {
namespace {

Value describe_spec(const TensorSpec& spec) {
  Value value = Value::map();
  value.set("shape", value_list(spec.sample_shape));
  value.set("dtype", Value::of(dtype_name(spec.dtype)));
  return value;
}

TensorSpec restore_spec(Reader reader) {
  const std::vector<int64_t> shape = reader.integers("shape");
  if (std::ranges::any_of(shape, [](int64_t size) { return size < 1; })) {
    throw reader.error("shape", "expected sizes of 1 or more");
  }
  const std::string dtype = reader.text("dtype");
  reader.finish();
  for (const at::ScalarType known :
       {at::kFloat, at::kLong, at::kDouble, at::kInt, at::kByte, at::kBool}) {
    if (dtype == dtype_name(known)) {
      return {shape, known};
    }
  }
  throw reader.error("dtype", fmt::format("unknown dtype {}", in_quotes(dtype)));
}

class RestoredDataset final : public Dataset {
 public:
  RestoredDataset(Reader& description, std::unique_ptr<Preprocessor> restored, int64_t count,
                  LoadSamples load)
      : preprocessor_(std::move(restored)),
        size_(count),
        load_(std::move(load)),
        input_(restore_spec(description.object("input"))),
        target_(restore_spec(description.object("target"))),
        classes_(description.texts("classes")) {
    for (const Reader& extra : description.objects("extra_inputs")) {
      extra_inputs_.push_back(restore_spec(extra));
    }
    if (description.has("target_scale")) {
      Reader scale = description.object("target_scale");
      target_scale_ = TargetScale{scale.text("name"), scale.number("mean"), scale.quantity("std")};
    }
    if (description.has("pixel_range")) {
      Reader range = description.object("pixel_range");
      pixel_range_ = {range.numbers("black"), range.numbers("white")};
    }
  }

  int64_t size() const override { return size_; }
  TensorSpec input() const override { return input_; }
  TensorSpec target() const override { return target_; }
  TensorSpecs extra_inputs() const override { return extra_inputs_; }
  int64_t num_classes() const override { return std::ssize(classes_); }
  PixelRange pixel_range() const override { return pixel_range_; }
  const Preprocessor* preprocessor() const override { return preprocessor_.get(); }
  std::optional<TargetScale> target_scale() const override { return target_scale_; }

  std::string class_name(int64_t index) const override {
    return index >= 0 && index < num_classes() ? classes_[static_cast<std::size_t>(index)]
                                               : Dataset::class_name(index);
  }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    return samples().get(indices, count, dtype);
  }
  std::optional<SampleSize> sample_size(int64_t index) const override {
    return samples().sample_size(index);
  }
  std::unique_ptr<Dataset> in_epoch(uint64_t seed, int64_t epoch) const override {
    return samples().in_epoch(seed, epoch);
  }
  std::string fingerprint() const override { return samples().fingerprint(); }
  std::vector<int64_t> class_counts() const override { return samples().class_counts(); }

 private:
  const Dataset& samples() const {
    const std::lock_guard lock(mutex_);
    if (samples_ == nullptr) {
      samples_ = load_(*preprocessor_).train;
    }
    if (samples_->size() != size_) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("the data has changed since the checkpoint: expected {} training "
                              "samples, found {}",
                              size_, samples_->size()));
    }
    return *samples_;
  }

  std::unique_ptr<Preprocessor> preprocessor_;
  int64_t size_;
  LoadSamples load_;
  TensorSpec input_;
  TensorSpec target_;
  std::vector<std::string> classes_;
  TensorSpecs extra_inputs_;
  std::optional<TargetScale> target_scale_;
  PixelRange pixel_range_;
  mutable std::mutex mutex_;
  mutable std::unique_ptr<Dataset> samples_;
};

}  // namespace

std::string describe_dataset(const std::string& name, const Dataset& train) {
  if (train.preprocessor() == nullptr) {
    return "";
  }
  Value root = Value::map();
  root.set("artifact", Value::of("preprocessing"));
  root.set("version", Value::of(1));
  root.set("dataset", Value::of(name));
  root.set("input", describe_spec(train.input()));
  root.set("target", describe_spec(train.target()));
  root.set("extra_inputs", value_list(train.extra_inputs(), describe_spec));
  Value& classes = root.set("classes", Value::list());
  for (int64_t i = 0; i < train.num_classes(); ++i) {
    classes.push(Value::of(train.class_name(i)));
  }
  if (const std::optional<TargetScale> scale = train.target_scale()) {
    Value& value = root.set("target_scale", Value::map());
    value.set("name", Value::of(scale->name));
    value.set("mean", Value::of(scale->mean));
    value.set("std", Value::of(scale->deviation));
  }
  if (const PixelRange range = train.pixel_range(); !range.black.empty()) {
    Value& value = root.set("pixel_range", Value::map());
    value.set("black", value_list(range.black));
    value.set("white", value_list(range.white));
  }
  root.set("transform", train.preprocessor()->describe());
  return to_json(root, -1);
}

std::unique_ptr<Preprocessor> restore_preprocessor(const Document& description) {
  Reader reader(description);
  expect_artifact(reader, "preprocessing", 1);
  const DataEntry& entry = find_dataset(reader.text("dataset"));
  if (!entry.restore) {
    return nullptr;
  }
  Reader transform = reader.object("transform");
  return entry.restore(transform);
}

std::unique_ptr<Dataset> restore_dataset(const Document& description, int64_t size,
                                         LoadSamples load) {
  std::unique_ptr<Preprocessor> preprocessor = restore_preprocessor(description);
  Reader reader(description);
  if (preprocessor == nullptr || reader.object("transform").boolean("needs_data", false)) {
    return nullptr;
  }
  return std::make_unique<RestoredDataset>(reader, std::move(preprocessor), size, std::move(load));
}

}  // namespace millrace
