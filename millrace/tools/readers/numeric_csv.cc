// A table with one sample per row, for classification or regression (docs/tables.md).
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <filesystem>
#include <iterator>
#include <memory>
#include <span>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/data/dataset.h"
#include "millrace/data/fingerprint.h"
#include "millrace/data/streaming_preprocessor.h"
#include "millrace/tools/readers/internal/data_path.h"
#include "millrace/tools/readers/internal/row_split.h"
#include "millrace/tools/readers/internal/row_store.h"
#include "millrace/tools/table/fit.h"
#include "millrace/tools/table/inputs.h"
#include "millrace/tools/table/row_encoder.h"

namespace millrace {
namespace {

// A table is read in several passes, so a pipe's content is kept in memory.
class CsvFile {
 public:
  explicit CsvFile(const std::string& path) : path_(internal::absolute_data_path(path)) {
    constexpr uint64_t kMaxPipeBytes = uint64_t{1} << 30;
    if (std::error_code failure; !std::filesystem::is_regular_file(path_, failure)) {
      content_ = read_file(path_, kMaxPipeBytes);
    }
  }

  table::Source source() const { return {path_, content_}; }

 private:
  std::string path_;
  std::optional<std::string> content_;
};

struct CsvOptions {
  std::string path;
  double test_share;
  bool standardizes;
  table::FitOptions fit;
};

table::Task read_csv_task(Reader& keys, bool detects) {
  const std::string task = keys.text("task", "auto");
  if (task == "regression") {
    return table::Task::kRegression;
  }
  if (task != "auto" && task != "classification") {
    throw keys.error(
        "task", R"(expected "auto", "classification" or "regression", found )" + in_quotes(task));
  }
  return task == "auto" && detects ? table::Task::kAuto : table::Task::kClassification;
}

CsvOptions read_csv_options(Reader& keys) {
  CsvOptions options{keys.text("path", ""), keys.number("test_share", 0.2),
                     keys.boolean("standardize", true), table::read_fit_options(keys)};
  if (options.path.empty()) {
    throw keys.error("path", "expected a CSV file of features and a label");
  }
  if (options.test_share <= 0 || options.test_share >= 1) {
    throw keys.error("test_share", fmt::format("expected more than 0 and less than 1, found {}",
                                               options.test_share));
  }
  options.fit.table.detect = keys.boolean("detect", true);
  options.fit.task = read_csv_task(keys, options.fit.table.detect);
  if (!options.fit.table.detect && !options.fit.missing.given) {
    options.fit.missing.given.emplace();
  }
  return options;
}

// All rows that have a label, not standardized.
struct CsvRows {
  internal::RowStore features;
  std::vector<double> targets{};
  std::vector<int64_t> train{};
  std::vector<int64_t> test{};
  std::vector<std::string> notes{};
};

CsvRows read_csv_rows(const table::Source& source, const CsvOptions& options,
                      const table::Encoding& encoding, uint64_t seed) {
  table::TableReader reader(source, options.fit.table);
  table::RowEncoder encoder(reader, encoding);
  CsvRows rows{internal::RowStore(encoding.num_features(), source.path)};
  for (table::Row row; reader.next(row);) {
    if (const std::optional<double> target = encoder.target(row, options.fit.label_missing)) {
      rows.features.add(encoder.features(row));
      rows.targets.push_back(*target);
    }
  }
  rows.features.finish();
  if (rows.targets.size() < 2) {
    throw reader.error(0, "expected at least 2 rows with a label");
  }
  const std::vector<bool> is_test =
      internal::test_rows(std::ssize(rows.targets), options.test_share, seed);
  for (std::size_t row = 0; row < is_test.size(); ++row) {
    (is_test[row] ? rows.test : rows.train).push_back(static_cast<int64_t>(row));
  }
  rows.notes = encoder.notes();
  return rows;
}

std::span<double> values_of_doubles(const at::Tensor& tensor) {
  return {tensor.data_ptr<double>(), static_cast<std::size_t>(tensor.numel())};
}

// Stored runs depend on the rounding of libtorch's sums over the whole matrix. It adds groups of up
// to 32 columns in one order and the remaining columns in another, which these blocks preserve.
void measure_features(const CsvRows& rows, table::Encoding& encoding) {
  constexpr std::size_t kBlockColumns = 32;
  const std::size_t total = encoding.num_features();
  at::Tensor buffer =
      at::empty({std::ssize(rows.train) * static_cast<int64_t>(std::min(total, 2 * kBlockColumns))},
                at::kDouble);
  for (std::size_t first = 0, width = 0; first < total; first += width) {
    width = total - first < 2 * kBlockColumns ? total - first : kBlockColumns;
    const at::Tensor& block = buffer.resize_({std::ssize(rows.train), static_cast<int64_t>(width)});
    const std::span<double> values = values_of_doubles(block);
    for (std::size_t i = 0; i < rows.train.size(); ++i) {
      rows.features.read(rows.train[i], first, values.subspan(i * width, width));
    }
    // Relative to the first row, so that a constant feature has a deviation of exactly 0.
    const at::Tensor origin = block.select(0, 0).clone();
    const at::Tensor shift = block.sub_(origin).mean(0);
    const at::Tensor mean = shift.add(origin);
    const at::Tensor deviation = block.sub_(shift).square_().mean(0).sqrt_();
    std::ranges::copy(values_of_doubles(mean), std::back_inserter(encoding.mean));
    std::ranges::copy(values_of_doubles(deviation), std::back_inserter(encoding.deviation));
  }
  std::ranges::replace(encoding.deviation, 0.0, 1.0);
  // Categories and booleans stay 0 or 1, because scaling would make rare ones large.
  std::size_t feature = 0;
  for (const table::Column& column : encoding.columns) {
    const std::size_t unscaled =
        column.role == table::ColumnRole::kBoolean ? 1 : column.categories.size();
    std::fill_n(encoding.mean.data() + feature, unscaled, 0);
    std::fill_n(encoding.deviation.data() + feature, unscaled, 1);
    feature += column.num_features();
  }
}

InputSamples samples_of_rows(table::InputRows rows) {
  const auto values =
      std::make_shared<std::vector<double>>(std::move(rows.features));  // owned by the tensor
  return {.input = at::from_blob(
              values->data(), {rows.num_rows, std::ssize(*values) / rows.num_rows},
              [values](void*) {}, at::TensorOptions(at::kDouble)),
          .ids = std::move(rows.ids),
          .id_name = std::move(rows.id_name),
          .notes = std::move(rows.notes)};
}

class CsvPreprocessor final : public StreamingPreprocessor {
 public:
  explicit CsvPreprocessor(table::Encoding encoding) : encoding_(std::move(encoding)) {}

  const table::Encoding& encoding() const { return encoding_; }
  Value describe() const override { return table::encoding_to_value(encoding_); }

  InputSamples read(const std::string& file) const override {
    return samples_of_rows(table::read_inputs(CsvFile(file).source(), encoding_));
  }

  void read_parts(const std::string& file, const TextEncoding& text_encoding, int64_t part_samples,
                  const std::function<void(InputSamples)>& visit) const override {
    table::read_inputs(
        CsvFile(file).source(), encoding_, part_samples,
        [&visit](table::InputRows rows) { visit(samples_of_rows(std::move(rows))); },
        text_encoding);
  }

  std::optional<DataSplits> load(Reader& keys, uint64_t seed) const override;

 private:
  table::Encoding encoding_;
};

class CsvSamples final : public Dataset {
 public:
  CsvSamples(const table::Encoding& encoding, std::shared_ptr<const CsvRows> rows,
             std::span<const int64_t> chosen)
      : preprocessor_(encoding),
        width_(encoding.num_features()),
        rows_(std::move(rows)),
        chosen_(chosen) {}

  int64_t size() const override { return std::ssize(chosen_); }
  TensorSpec input() const override { return {{static_cast<int64_t>(width_)}, at::kFloat}; }
  TensorSpec target() const override {
    return encoding().is_regression() ? TensorSpec{{1}, at::kFloat} : TensorSpec{{}, at::kLong};
  }
  int64_t num_classes() const override { return std::ssize(encoding().classes); }
  const Preprocessor* preprocessor() const override { return &preprocessor_; }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    const at::Tensor inputs = at::empty({count, static_cast<int64_t>(width_)}, at::kDouble);
    const at::Tensor targets = at::empty({count}, at::kDouble);
    for (std::size_t i = 0; i < static_cast<std::size_t>(count); ++i) {
      MILLRACE_CHECK(indices[i] >= 0 && indices[i] < size());
      const int64_t row = chosen_[static_cast<std::size_t>(indices[i])];
      const std::span<double> features = values_of_doubles(inputs).subspan(i * width_, width_);
      rows_->features.read(row, 0, features);
      encoding().standardize(features);
      values_of_doubles(targets)[i] = target_of(row);
    }
    return {.input = inputs.to(dtype),
            .target = encoding().is_regression() ? targets.unsqueeze(1).to(dtype)
                                                 : targets.to(at::kLong)};
  }

  std::string class_name(int64_t index) const override {
    return index >= 0 && index < num_classes() ? encoding().classes[static_cast<std::size_t>(index)]
                                               : Dataset::class_name(index);
  }

  std::optional<TargetScale> target_scale() const override {
    if (!encoding().is_regression()) {
      return std::nullopt;
    }
    return TargetScale{encoding().columns[*encoding().find(table::ColumnRole::kLabel)].name,
                       encoding().target_mean, encoding().target_deviation};
  }

  std::string fingerprint() const override {
    internal::DataDigest digest("csv");
    std::vector<double> features(width_);
    digest.add_pieces(chosen_.size(), [&](std::size_t i) {
      rows_->features.read(chosen_[i], 0, features);
      return std::string_view(reinterpret_cast<const char*>(features.data()),
                              width_ * sizeof(double));
    });
    const bool is_regression = encoding().is_regression();
    for (const int64_t row : chosen_) {
      digest.add(is_regression ? std::bit_cast<int64_t>(target_of(row))
                               : static_cast<int64_t>(target_of(row)));
    }
    if (is_regression) {
      digest.add(std::bit_cast<int64_t>(encoding().target_mean));
      digest.add(std::bit_cast<int64_t>(encoding().target_deviation));
    }
    for (const table::Column& column : encoding().columns) {
      for (const std::string& category : column.categories) {
        digest.add(category);
      }
    }
    return digest.hex();
  }

  std::vector<int64_t> class_counts() const override {
    std::vector<int64_t> counts(encoding().classes.size());
    for (std::size_t i = 0; !counts.empty() && i < chosen_.size(); ++i) {
      ++counts[static_cast<std::size_t>(target_of(chosen_[i]))];
    }
    return counts;
  }

 private:
  const table::Encoding& encoding() const { return preprocessor_.encoding(); }
  double target_of(int64_t row) const { return rows_->targets[static_cast<std::size_t>(row)]; }

  CsvPreprocessor preprocessor_;
  std::size_t width_;
  std::shared_ptr<const CsvRows> rows_;  // shared by the training and the test set
  std::span<const int64_t> chosen_;      // in rows_
};

DataSplits csv_splits(const table::Encoding& encoding, CsvRows all) {
  const auto rows = std::make_shared<const CsvRows>(std::move(all));
  DataSplits splits{std::make_unique<CsvSamples>(encoding, rows, rows->train),
                    std::make_unique<CsvSamples>(encoding, rows, rows->test),
                    table::describe_columns(encoding)};
  if (encoding.is_regression()) {
    splits.notes.push_back(fmt::format(
        "regression (see data.task): the label has mean {:.4g} and standard deviation {:.4g}",
        encoding.target_mean, encoding.target_deviation));
  }
  splits.notes.insert(splits.notes.end(), rows->notes.begin(), rows->notes.end());
  return splits;
}

std::optional<DataSplits> CsvPreprocessor::load(Reader& keys, uint64_t seed) const {
  const CsvOptions options = read_csv_options(keys);
  return csv_splits(encoding_,
                    read_csv_rows(CsvFile(options.path).source(), options, encoding_, seed));
}

}  // namespace

DataSplits numeric_csv(Reader& keys, uint64_t seed) {
  const CsvOptions options = read_csv_options(keys);
  const CsvFile file(options.path);
  table::FittedTable fitted = table::fit_table(file.source(), options.fit, [&](int64_t num_rows) {
    return internal::test_rows(num_rows, options.test_share, seed);
  });
  CsvRows rows = read_csv_rows(file.source(), options, fitted.encoding, seed);
  rows.notes.insert(rows.notes.end(), fitted.notes.begin(), fitted.notes.end());
  if (options.standardizes) {
    measure_features(rows, fitted.encoding);
  }
  return csv_splits(fitted.encoding, std::move(rows));
}

std::unique_ptr<Preprocessor> restore_numeric_csv(Reader& description) {
  table::Encoding encoding = table::encoding_from(description);
  if (!encoding.find(table::ColumnRole::kLabel)) {
    throw description.error("columns", "expected a label");
  }
  return std::make_unique<CsvPreprocessor>(std::move(encoding));
}

}  // namespace millrace
