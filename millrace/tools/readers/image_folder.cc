// PNG and JPEG images, labelled by a CSV file or by a folder per class (docs/data.md). Only their
// names are kept in memory; get() decodes them.
#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <utility>

#include "millrace/data/dataset.h"
#include "millrace/data/fingerprint.h"
#include "millrace/tools/readers/internal/crop_mirror.h"
#include "millrace/tools/readers/internal/image_preprocessor.h"
#include "millrace/tools/readers/internal/image_sets.h"

namespace millrace {
namespace {

// What is read of each set at startup, so that most bad files are found before training.
constexpr int64_t kHeadersChecked = 10000;
constexpr int64_t kImagesChecked = 256;
constexpr int64_t kPixelsChecked = int64_t{1} << 22;

constexpr int64_t kFilesFingerprinted = 1000;
constexpr int64_t kBlocksPerFile = 3;

// What the two sets share.
struct ImageSource {
  std::filesystem::path folder;
  std::vector<std::string> class_names;
  internal::ImagePreprocessor images;
};

class FolderImages final : public Dataset {
 public:
  FolderImages(std::shared_ptr<const ImageSource> source,
               std::vector<internal::ImageSample> samples)
      : source_(std::move(source)), samples_(std::move(samples)) {
    check_files();
  }

  int64_t size() const override { return std::ssize(samples_); }
  TensorSpec input() const override { return {source_->images.loader().shape(), at::kFloat}; }
  TensorSpec target() const override { return {{}, at::kLong}; }
  int64_t num_classes() const override { return std::ssize(source_->class_names); }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    MILLRACE_CHECK(dtype == at::kFloat || dtype == at::kDouble);
    Batch batch{source_->images.empty_batch(count, dtype), at::empty({count}, at::kLong)};
    int64_t* labels = batch.target.data_ptr<int64_t>();
    for (int64_t i = 0; i < count; ++i) {
      MILLRACE_CHECK(indices[i] >= 0 && indices[i] < size(), fmt::format("sample {}", indices[i]));
      const internal::ImageSample& sample = samples_[static_cast<std::size_t>(indices[i])];
      source_->images.read_into(path_of(sample), batch.input, i);
      labels[i] = sample.label;
    }
    return batch;
  }

  const Preprocessor* preprocessor() const override { return &source_->images; }

  std::string class_name(int64_t index) const override {
    return index >= 0 && index < num_classes()
               ? source_->class_names[static_cast<std::size_t>(index)]
               : Dataset::class_name(index);
  }

  PixelRange pixel_range() const override { return source_->images.normalization().range(); }

  std::string fingerprint() const override {
    internal::DataDigest digest("image-folder");
    for (const internal::ImageSample& sample : samples_) {
      digest.add(sample.name);
      digest.add(sample.label);
      digest.add(file_bytes(path_of(sample)));
    }
    for (const std::string& path : evenly_spaced(kFilesFingerprinted)) {
      std::ifstream file(path, std::ios::binary);
      digest.add_sampled(
          file_bytes(path), kBlocksPerFile, [&](int64_t offset, int64_t count, char* out) {
            if (!file.seekg(offset).read(out, count)) {
              throw Error(ErrorCode::kBadFile, "cannot read the image; check its permissions")
                  .in_file(path);
            }
          });
    }
    return digest.hex();
  }

  std::vector<int64_t> class_counts() const override {
    std::vector<int64_t> counts(source_->class_names.size());
    for (const internal::ImageSample& sample : samples_) {
      ++counts[static_cast<std::size_t>(sample.label)];
    }
    return counts;
  }

 private:
  static int64_t file_bytes(const std::string& path) {
    std::error_code failure;
    const auto bytes = static_cast<int64_t>(std::filesystem::file_size(path, failure));
    if (failure) {
      throw Error(ErrorCode::kBadFile, "cannot open: " + failure.message()).in_file(path);
    }
    return bytes;
  }

  std::string path_of(const internal::ImageSample& sample) const {
    return (source_->folder / sample.path).string();
  }

  // The paths of at most `limit` samples.
  std::vector<std::string> evenly_spaced(int64_t limit) const {
    const int64_t count = std::min(limit, size());
    std::vector<std::string> paths;
    for (int64_t i = 0; i < count; ++i) {
      paths.push_back(path_of(samples_[static_cast<std::size_t>(i * size() / count)]));
    }
    return paths;
  }

  void check_files() const {
    int64_t images = 0;
    int64_t pixels = 0;
    for (const std::string& path : evenly_spaced(kHeadersChecked)) {
      pixels += source_->images.loader().check_header(path);
      if (++images <= kImagesChecked && pixels <= kPixelsChecked) {
        source_->images.loader().load(path);
      }
    }
  }

  std::shared_ptr<const ImageSource> source_;  // shared by the two sets
  std::vector<internal::ImageSample> samples_;
};

}  // namespace

DataSplits image_folder(Reader& options, uint64_t seed) {
  const bool augments = internal::reads_crop_mirror(options);
  internal::ImageSets sets = internal::find_image_sets(options, seed);
  const std::filesystem::path folder = sets.folder;
  const internal::ImageLoader loader(options, (folder / sets.train.front().path).string(),
                                     sets.by_row);
  const auto source = std::make_shared<const ImageSource>(
      ImageSource{folder,
                  std::move(sets.class_names),
                  {loader, internal::PixelNormalization(options, loader.shape()[0], 0.5, 0.5)}});
  DataSplits splits{std::make_unique<FolderImages>(source, std::move(sets.train)), nullptr,
                    std::move(sets.notes)};
  splits.test = std::make_unique<FolderImages>(source, std::move(sets.test));
  if (augments) {
    splits.train = internal::with_crop_mirror(std::move(splits.train),
                                              source->images.normalization().range().black);
  }
  return splits;
}

}  // namespace millrace
