// The images of a classification dataset, grouped into samples with generated text; the text is not
// real data. A sample is a prompt of random words, and then its images, each followed by the word
// for its class. Only these class words are targets. The numbers of words and images follow Pareto
// distributions with index 1, cut off at `max_words` and `max_images`.
//
// Tokens are the classes, then the prompt's words; see methods/dflop/torch/packed.h for the two
// special ones. Padding comes first, so that the last position asks for the class of the last
// image.
#include <ATen/ops/full.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/core/limits.h"
#include "millrace/data/dataset.h"
#include "millrace/methods/dflop/torch/packed.h"

namespace millrace {
namespace {

constexpr int64_t kPromptVocabulary = 22;
constexpr int64_t kShortestPrompt = 8;

struct CaptionLimits {
  int64_t images = 0;
  int64_t words = 0;
};

// A sample has no file format, so this only records how the images were prepared.
class CaptionPreprocessor final : public Preprocessor {
 public:
  explicit CaptionPreprocessor(const Preprocessor* images)
      : description_(images != nullptr ? images->describe() : Value::map()) {}

  Value describe() const override { return description_; }

  InputSamples read(const std::string& file) const override {
    throw Error(ErrorCode::kUnsupported,
                "captioned-images cannot read single files; pass the tokens and images in a "
                ".safetensors file")
        .in_file(file);
  }

 private:
  Value description_;
};

class CaptionedImages final : public Dataset {
 public:
  CaptionedImages(std::unique_ptr<Dataset> images, int64_t samples, CaptionLimits limits,
                  RandomKey key)
      : images_(std::move(images)),
        size_(samples),
        limits_(limits),
        key_(key),
        preprocessor_(images_->preprocessor()) {}

  int64_t size() const override { return size_; }
  TensorSpec input() const override { return {{length()}, at::kLong}; }
  TensorSpec target() const override { return input(); }
  int64_t num_classes() const override { return images_->num_classes() + kPromptVocabulary; }
  const Preprocessor* preprocessor() const override { return &preprocessor_; }

  TensorSpecs extra_inputs() const override {
    TensorSpec spec = images_->input();
    spec.sample_shape.insert(spec.sample_shape.begin(), limits_.images);
    return {spec};
  }

  std::optional<SampleSize> sample_size(int64_t index) const override {
    const RandomKey key = key_.with(static_cast<uint64_t>(index));
    const int64_t images = pareto(key.uniform(0), 1, limits_.images);
    return SampleSize{images,
                      pareto(key.uniform(1), kShortestPrompt, limits_.words) + 2 * images - 1};
  }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    std::vector<int64_t> shape = extra_inputs().front().sample_shape;
    shape.insert(shape.begin(), count);
    Batch batch{.input = at::full({count, length()}, kPaddingToken, at::kLong),
                .target = at::full({count, length()}, kPaddingToken, at::kLong),
                .extra = {at::zeros(shape, dtype)}};
    for (int64_t row = 0; row < count; ++row) {
      MILLRACE_CHECK(indices[row] >= 0 && indices[row] < size_,
                     fmt::format("sample {}", indices[row]));
      fill(batch, row, indices[row], dtype);
    }
    return batch;
  }

  std::string class_name(int64_t index) const override {
    const int64_t word = index - images_->num_classes();
    return word < 0 ? images_->class_name(index) : fmt::format("word{}", word);
  }

 private:
  static int64_t pareto(double uniform, int64_t least, int64_t most) {
    return static_cast<int64_t>(
        std::min(static_cast<double>(least) / (1 - uniform), static_cast<double>(most)));
  }

  int64_t length() const { return limits_.words + 2 * limits_.images - 1; }

  void fill(const Batch& batch, int64_t row, int64_t index, at::ScalarType dtype) const {
    const SampleSize own = *sample_size(index);
    const RandomKey key = key_.with(static_cast<uint64_t>(index)).with("content");
    uint64_t draws = 0;
    const auto draw = [&](int64_t bound) {
      return static_cast<int64_t>(key.below(draws++, static_cast<uint64_t>(bound)));
    };
    std::vector<int64_t> chosen(static_cast<std::size_t>(own.images));
    std::ranges::generate(chosen, [&] { return draw(images_->size()); });
    const Batch pictures = images_->get(chosen.data(), own.images, dtype);
    batch.extra[0].select(0, row).narrow(0, 0, own.images).copy_(pictures.input);

    int64_t* tokens = batch.input.data_ptr<int64_t>() + row * length();
    int64_t* targets = batch.target.data_ptr<int64_t>() + row * length();
    const int64_t* classes = pictures.target.const_data_ptr<int64_t>();
    const int64_t first_image = length() - 2 * own.images + 1;
    for (int64_t position = length() - own.tokens; position < first_image; ++position) {
      tokens[position] = images_->num_classes() + draw(kPromptVocabulary);
    }
    for (int64_t image = 0; image < own.images; ++image) {
      const int64_t position = first_image + 2 * image;
      tokens[position] = kImageToken;
      targets[position] = classes[image];
      if (image > 0) {
        tokens[position - 1] = classes[image - 1];
      }
    }
  }

  std::unique_ptr<Dataset> images_;
  int64_t size_;
  CaptionLimits limits_;
  RandomKey key_;
  CaptionPreprocessor preprocessor_;
};

DataSplits images_to_caption(Reader& options, uint64_t seed) {
  const std::string name = options.text("images", "fashion-mnist");
  if (name != "fashion-mnist" && name != "image-folder" && name != "synthetic") {
    throw options.error(
        "images",
        fmt::format(R"(expected "fashion-mnist", "image-folder" or "synthetic", found "{}")",
                    name));
  }
  Document settings{"[data]", Value::map()};
  if (const std::string path = options.text("path", ""); !path.empty()) {
    settings.root.set("path", Value::of(path));
  }
  if (const int64_t size = options.count("size", 0, 0); size > 0) {
    settings.root.set("size", Value::of(size));
  }
  const std::string encoding = options.text("encoding", "utf-8");
  const bool strict = options.boolean("strict", true);
  if (name == "image-folder") {
    settings.root.set("encoding", Value::of(encoding));
    settings.root.set("strict", Value::of(strict));
  }
  Reader reader(settings);
  DataSplits images = find_dataset(name).make(reader, seed);
  reader.finish();
  if (images.test == nullptr || images.test->size() == 0) {
    throw options.error("path", "expected enough images for a test set, found none; add images");
  }
  return images;
}

}  // namespace

std::unique_ptr<Preprocessor> restore_captioned_images(Reader& description) {
  const std::unique_ptr<Preprocessor> images =
      description.has("size") ? find_dataset("image-folder").restore(description) : nullptr;
  return std::make_unique<CaptionPreprocessor>(images.get());
}

DataSplits captioned_images(Reader& options, uint64_t seed) {
  const int64_t samples = options.count("samples", 1, 8192);
  const int64_t test_samples = options.count("test_samples", 1, 512);
  const CaptionLimits limits{bounded_count(options, "max_images", 1, 1024, 32),
                             bounded_count(options, "max_words", 1, 65536, 256)};
  DataSplits splits = images_to_caption(options, seed);
  const RandomKey key = RandomKey(seed).with("captions");
  splits.train = std::make_unique<CaptionedImages>(std::move(splits.train), samples, limits,
                                                   key.with("train"));
  splits.test = std::make_unique<CaptionedImages>(std::move(splits.test), test_samples, limits,
                                                  key.with("test"));
  splits.notes.emplace_back("the text and the grouping of images into samples are generated");
  return splits;
}

}  // namespace millrace
