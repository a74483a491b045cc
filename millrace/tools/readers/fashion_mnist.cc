// Fashion-MNIST: Xiao, Rasul, Vollgraf, "Fashion-MNIST: a Novel Image Dataset for Benchmarking
// Machine Learning Algorithms", arXiv 1708.07747. Read from the four IDX files of Debian's package;
// any other data set of the same form (MNIST, KMNIST) works by its folder.
//
// Pixels stay bytes in memory. The default `mean` and `std` are those of all pixels of
// Fashion-MNIST's 60,000 training images.
#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <cstring>
#include <filesystem>

#include "millrace/data/dataset.h"
#include "millrace/data/fingerprint.h"
#include "millrace/tools/readers/internal/crop_mirror.h"
#include "millrace/tools/readers/internal/data_path.h"
#include "millrace/tools/readers/internal/idx.h"
#include "millrace/tools/readers/internal/image_preprocessor.h"

namespace millrace {
namespace {

constexpr std::array<const char*, 10> kClassNames = {
    "T-shirt/top", "Trouser", "Pullover", "Dress", "Coat",
    "Sandal",      "Shirt",   "Sneaker",  "Bag",   "Ankle boot"};
constexpr double kMean = 0.2860;
constexpr double kDeviation = 0.3530;
constexpr int64_t kMaxIdxClasses = 256;
constexpr int64_t kIdxBlocksFingerprinted = 256;

struct IdxSet {
  internal::IdxImages images;
  std::vector<uint8_t> labels;
};

class Images final : public Dataset {
 public:
  Images(IdxSet set, int64_t classes, internal::PixelNormalization normalization, bool is_fashion)
      : images_(std::move(set.images)),
        labels_(std::move(set.labels)),
        classes_(classes),
        preprocessor_(internal::ImageLoader({1, images_.rows, images_.columns}, {.background = 0}),
                      std::move(normalization)),
        is_fashion_(is_fashion) {}

  int64_t size() const override { return images_.count; }
  TensorSpec input() const override { return {{1, images_.rows, images_.columns}, at::kFloat}; }
  TensorSpec target() const override { return {{}, at::kLong}; }
  int64_t num_classes() const override { return classes_; }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    MILLRACE_CHECK(dtype == at::kFloat || dtype == at::kDouble);
    Batch batch;
    batch.input =
        at::empty({count, 1, images_.rows, images_.columns}, at::TensorOptions().dtype(dtype));
    batch.target = at::empty({count}, at::TensorOptions().dtype(at::kLong));
    int64_t* target = batch.target.data_ptr<int64_t>();
    const int64_t pixels = images_.rows * images_.columns;
    for (int64_t i = 0; i < count; ++i) {
      const int64_t index = indices[i];
      MILLRACE_CHECK(index >= 0 && index < size(), fmt::format("sample {}", index));
      preprocessor_.normalization().apply(images_.pixels.data() + index * pixels, batch.input, i);
      target[i] = labels_[static_cast<std::size_t>(index)];
    }
    return batch;
  }

  const Preprocessor* preprocessor() const override { return &preprocessor_; }

  std::string class_name(int64_t index) const override {
    return is_fashion_ && index >= 0 && index < std::ssize(kClassNames)
               ? kClassNames[static_cast<std::size_t>(index)]
               : Dataset::class_name(index);
  }

  PixelRange pixel_range() const override { return preprocessor_.normalization().range(); }

  std::string fingerprint() const override {
    internal::DataDigest digest("idx");
    digest.add(images_.rows);
    digest.add({reinterpret_cast<const char*>(labels_.data()), labels_.size()});
    digest.add_sampled(std::ssize(images_.pixels), kIdxBlocksFingerprinted,
                       [this](int64_t offset, int64_t count, char* out) {
                         std::memcpy(out, images_.pixels.data() + offset,
                                     static_cast<std::size_t>(count));
                       });
    return digest.hex();
  }

  std::vector<int64_t> class_counts() const override {
    std::vector<int64_t> counts(static_cast<std::size_t>(classes_));
    for (const uint8_t label : labels_) {
      ++counts[label];
    }
    return counts;
  }

 private:
  internal::IdxImages images_;
  std::vector<uint8_t> labels_;
  int64_t classes_;
  internal::ImagePreprocessor preprocessor_;
  bool is_fashion_;
};

// IDX files hold no class names, and MNIST's files have the same names. Fashion-MNIST is known by
// its first training labels, and a part of it by the name of its folder.
bool looks_like_fashion(const std::vector<uint8_t>& labels, std::string folder) {
  constexpr std::array<uint8_t, 12> kFirstLabels = {9, 0, 0, 3, 0, 2, 7, 2, 5, 5, 0, 9};
  std::ranges::transform(folder, folder.begin(),
                         [](unsigned char c) { return static_cast<char>(std::tolower(c)); });
  return std::ranges::mismatch(kFirstLabels, labels).in1 == kFirstLabels.end() ||
         folder.find("fashion") != std::string::npos;
}

// Compressed or not. Some archive programs turn "-idx3" into ".idx3".
std::string find_file(const std::string& folder, const std::string& name, const char* form) {
  std::error_code ignored;
  for (const char separator : {'-', '.'}) {
    for (const char* extension : {".gz", ""}) {
      const std::filesystem::path path =
          std::filesystem::path(folder) / fmt::format("{}{}{}{}", name, separator, form, extension);
      if (std::filesystem::exists(path, ignored)) {
        return path.string();
      }
    }
  }
  throw Error(
      ErrorCode::kBadFile,
      fmt::format("fashion-mnist: expected {0}-{1}.gz or {0}-{1} in the folder \"{2}\", found "
                  "neither; install Debian's package dataset-fashion-mnist, or set "
                  "data.path to a folder with the four IDX files",
                  name, form, folder));
}

IdxSet read_split(const std::string& folder, const std::string& split) {
  const std::string images_path = find_file(folder, split + "-images", "idx3-ubyte");
  const std::string labels_path = find_file(folder, split + "-labels", "idx1-ubyte");
  IdxSet set{internal::read_idx_images(images_path), internal::read_idx_labels(labels_path)};
  if (set.images.count != std::ssize(set.labels)) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected {} labels, one for each image of {}, found {}",
                            set.images.count, images_path, set.labels.size()))
        .in_file(labels_path);
  }
  return set;
}

int64_t count_classes(Reader& options, const IdxSet& train, const IdxSet& test) {
  const int64_t needed =
      1 + std::max(std::ranges::max(train.labels), std::ranges::max(test.labels));
  const int64_t classes = options.count("classes", 0, 0);
  if (classes != 0 && (classes < needed || classes > kMaxIdxClasses)) {
    throw options.error(
        "classes", fmt::format("expected {} to {}, as the largest label is {}, found {}", needed,
                               kMaxIdxClasses, needed - 1, classes));
  }
  return std::max(classes, needed);
}

}  // namespace

DataSplits fashion_mnist(Reader& options, uint64_t /*seed*/) {
  const std::string folder =
      internal::absolute_data_path(options.text("path", "/usr/share/datasets/fashion-mnist"));
  const bool changes = internal::reads_crop_mirror(options);
  const internal::PixelNormalization normalization(options, 1, kMean, kDeviation);
  IdxSet train = read_split(folder, "train");
  IdxSet test = read_split(folder, "t10k");
  const int64_t classes = count_classes(options, train, test);
  const bool is_fashion = looks_like_fashion(train.labels, folder);
  DataSplits splits;
  splits.train = std::make_unique<Images>(std::move(train), classes, normalization, is_fashion);
  splits.test = std::make_unique<Images>(std::move(test), classes, normalization, is_fashion);
  if (splits.train->input() != splits.test->input()) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format("{}: expected test images of the training images' shape, {}, found {}", folder,
                    to_string(splits.train->input()), to_string(splits.test->input())));
  }
  if (changes) {
    splits.train = internal::with_crop_mirror(std::move(splits.train), normalization.range().black);
  }
  return splits;
}

}  // namespace millrace
