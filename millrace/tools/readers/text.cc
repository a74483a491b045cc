// Any file as a sequence of bytes, for models that tell the next byte from those before. Sample i
// is bytes [i T, i T + T] of the file, T being `length`: the first T are the input, the last T, one
// byte further, the target. A rest shorter than a sample is left out. The last samples of the file
// are for testing. A gzip file stands for its content.
//
// The default file is a licence that the package base-files puts on every Debian: 35,149 bytes of
// English, enough to see a loss fall and no more.
#include "millrace/base/text.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <filesystem>

#include "millrace/base/file_format.h"
#include "millrace/data/dataset.h"
#include "millrace/data/fingerprint.h"
#include "millrace/tools/readers/internal/data_path.h"
#include "millrace/tools/readers/internal/mapped_file.h"

namespace millrace {
namespace {

constexpr int64_t kNumBytes = 256;
constexpr const char* kDefaultPath = "/usr/share/common-licenses/GPL-3";
constexpr int64_t kTextBlocksFingerprinted = 1024;

class BytePreprocessor final : public Preprocessor {
 public:
  explicit BytePreprocessor(int64_t length) : length_(length) {}

  Value describe() const override {
    Value description = Value::map();
    description.set("length", Value::of(length_));
    return description;
  }

  // The last `length` bytes, from which a model predicts the byte that would follow the file.
  InputSamples read(const std::string& file) const override {
    const internal::MappedFile content(internal::absolute_data_path(file));
    if (content.size() < length_) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("expected at least data.length = {} bytes of text, found {}", length_,
                              content.size()))
          .in_file(file);
    }
    std::string bytes(static_cast<std::size_t>(length_), '\0');
    content.read(content.size() - length_, length_, bytes.data());
    at::Tensor sample = at::empty({1, length_}, at::kLong);
    std::transform(bytes.begin(), bytes.end(), sample.data_ptr<int64_t>(),
                   [](char byte) { return static_cast<unsigned char>(byte); });
    return {sample};
  }

 private:
  int64_t length_;
};

class Windows final : public Dataset {
 public:
  // Samples [first, first + size) of the text.
  Windows(std::shared_ptr<const internal::MappedFile> text, int64_t length, int64_t first,
          int64_t size)
      : text_(std::move(text)),
        length_(length),
        first_(first),
        size_(size),
        preprocessor_(length) {}

  int64_t size() const override { return size_; }
  TensorSpec input() const override { return {{length_}, at::kLong}; }
  TensorSpec target() const override { return {{length_}, at::kLong}; }
  int64_t num_classes() const override { return kNumBytes; }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType /*dtype*/) const override {
    Batch batch;
    batch.input = at::empty({count, length_}, at::TensorOptions().dtype(at::kLong));
    batch.target = at::empty({count, length_}, at::TensorOptions().dtype(at::kLong));
    int64_t* input = batch.input.data_ptr<int64_t>();
    int64_t* target = batch.target.data_ptr<int64_t>();
    std::vector<char> window(static_cast<std::size_t>(length_ + 1));
    char* bytes = window.data();
    text_->check_size();
    for (int64_t i = 0; i < count; ++i) {
      MILLRACE_CHECK(indices[i] >= 0 && indices[i] < size_, fmt::format("sample {}", indices[i]));
      text_->read((first_ + indices[i]) * length_, length_ + 1, bytes);
      for (int64_t t = 0; t < length_; ++t) {
        *input++ = static_cast<unsigned char>(bytes[t]);
        *target++ = static_cast<unsigned char>(bytes[t + 1]);
      }
    }
    return batch;
  }

  const Preprocessor* preprocessor() const override { return &preprocessor_; }

  // The character if it is printable ASCII, else an escape sequence.
  std::string class_name(int64_t index) const override {
    if (index < 0 || index >= kNumBytes) {
      return Dataset::class_name(index);
    }
    if (index >= ' ' && index <= '~') {
      return {static_cast<char>(index)};
    }
    return index == '\n' ? "\\n" : fmt::format("\\x{:02x}", index);
  }

  std::string fingerprint() const override {
    internal::DataDigest digest("text");
    digest.add(length_);
    digest.add(text_->size());
    text_->check_size();
    digest.add_sampled(size_ * length_ + 1, kTextBlocksFingerprinted,
                       [this](int64_t offset, int64_t count, char* out) {
                         text_->read(first_ * length_ + offset, count, out);
                       });
    return digest.hex();
  }

 private:
  std::shared_ptr<const internal::MappedFile> text_;  // shared by the two splits
  int64_t length_;
  int64_t first_;
  int64_t size_;
  BytePreprocessor preprocessor_;
};

std::shared_ptr<const internal::MappedFile> open_text(const std::string& path, bool strict,
                                                      std::vector<std::string>& notes) {
  std::error_code ignored;
  if (!std::filesystem::exists(path, ignored)) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("text: there is no file \"{}\"; set data.path to a text of your own, "
                            "or install Debian's package base-files for {}",
                            path, kDefaultPath))
        .at_key("data.path");
  }
  auto file = std::make_shared<const internal::MappedFile>(path);
  std::string start(static_cast<std::size_t>(std::min<int64_t>(file->size(), kSignatureBytes)),
                    '\0');
  file->read(0, std::ssize(start), start.data());
  if (const FileFormat* format = binary_format(start)) {
    throw Error(ErrorCode::kBadFile, wrong_format_message(*format, WantedFormat::kText, path))
        .in_file(path);
  }
  if (start.starts_with("{\"")) {
    notes.push_back(fmt::format(
        "warning: {} is JSON, and the model sees its keys and escapes too; extract the text",
        path));
  }
  if (strict && (start.starts_with("\xFF\xFE") || start.starts_with("\xFE\xFF"))) {
    throw Error(ErrorCode::kBadFile,
                "the file is UTF-16, but the model reads and writes bytes; save it as UTF-8")
        .in_file(path, 1);
  }
  return file;
}

}  // namespace

std::unique_ptr<Preprocessor> restore_text(Reader& description) {
  return std::make_unique<BytePreprocessor>(description.count("length", 1));
}

DataSplits text(Reader& options, uint64_t /*seed*/) {
  const std::string path = internal::absolute_data_path(options.text("path", kDefaultPath));
  const int64_t length = options.count("length", 1, 128);
  const double test_share = options.quantity("test_share", 0.1);
  if (!(test_share > 0 && test_share < 1)) {
    throw options.error("test_share",
                        fmt::format("expected a fraction between 0 and 1, found {}", test_share));
  }
  DataSplits splits;
  const auto bytes = open_text(path, options.boolean("strict", true), splits.notes);
  const int64_t size = bytes->size();
  const int64_t samples = size == 0 ? 0 : (size - 1) / length;
  if (samples < 2) {
    throw std::move(
        Error(ErrorCode::kBadFile,
              fmt::format("found {} bytes; samples of data.length = {} need at least {}, one "
                          "sample to train and one to test",
                          size, length, 2 * static_cast<uint64_t>(length) + 1))
            .in_file(path));
  }
  const auto share = static_cast<int64_t>(std::llround(test_share * static_cast<double>(samples)));
  const int64_t test = std::clamp<int64_t>(share, 1, samples - 1);
  splits.notes.insert(
      splits.notes.begin(),
      fmt::format("{} classes (byte values) in {} training and {} test samples of {} bytes",
                  kNumBytes, format_count(samples - test), format_count(test),
                  format_count(length)));
  splits.train = std::make_unique<Windows>(bytes, length, 0, samples - test);
  splits.test = std::make_unique<Windows>(bytes, length, samples - test, test);
  return splits;
}

}  // namespace millrace
