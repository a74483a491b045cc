#include "millrace/cli/torch/predictions.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <optional>
#include <utility>

#include "millrace/base/atomic_file.h"
#include "millrace/base/paths.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/runtime/checkpoint/safetensors.h"

namespace millrace::cli {
namespace {

using NamedCells = std::vector<std::pair<std::string, Value>>;

// The output as [samples, classes], or undefined if it does not hold class scores. If the dataset
// has a target at every position of a sequence, these are the scores of the last position.
at::Tensor class_scores(const at::Tensor& output, int64_t samples, const Dataset* dataset) {
  const bool per_position = dataset != nullptr && dataset->target().sample_shape.size() == 1;
  if (!output.is_floating_point() || output.dim() != (per_position ? 3 : 2) ||
      output.size(0) != samples || output.size(-1) < 2 || output.numel() == 0) {
    return {};
  }
  return per_position ? output.select(1, -1) : output;
}

// [samples] in the label's units, or undefined if this is no regression.
at::Tensor regression_values(const at::Tensor& output, int64_t samples, const Dataset* dataset) {
  const auto scale = dataset != nullptr ? dataset->target_scale() : std::nullopt;
  if (!scale || output.numel() != samples) {
    return {};
  }
  return output.to(at::kCPU, at::kDouble).flatten().mul(scale->deviation).add_(scale->mean);
}

// What the first output means for each sample: a class, a value, or nothing that is known.
class SampleAnswers {
 public:
  SampleAnswers(const Predictions& predictions, const Dataset* dataset)
      : dataset_(dataset),
        values_(regression_values(predictions.outputs[0], predictions.samples, dataset)) {
    at::Tensor scores = class_scores(predictions.outputs[0], predictions.samples, dataset);
    if (scores.defined()) {
      scores = scores.to(at::kCPU, at::kDouble);
      classes_ = scores.argmax(1, /*keepdim=*/true);
      values_ = scores.softmax(1).gather(1, classes_);
    }
  }

  bool known() const { return values_.defined(); }

  NamedCells cells(int64_t sample) const {
    if (!classes_.defined()) {
      return {{"value", finite_or_null(value(sample))}};
    }
    return {{"class", Value::of(best(sample))},
            {"name", Value::of(name(sample))},
            {"probability", finite_or_null(value(sample))}};
  }

  std::string text(int64_t sample) const {
    if (!classes_.defined()) {
      return fmt::format("value {:.7g}", value(sample));
    }
    const bool named = name(sample) != std::to_string(best(sample));
    return fmt::format("class {}{}, probability {:.4f}", best(sample),
                       named ? " " + in_quotes(name(sample)) : "", value(sample));
  }

 private:
  double value(int64_t sample) const { return values_.const_data_ptr<double>()[sample]; }
  int64_t best(int64_t sample) const { return classes_.const_data_ptr<int64_t>()[sample]; }
  std::string name(int64_t sample) const {
    return dataset_ != nullptr ? dataset_->class_name(best(sample)) : std::to_string(best(sample));
  }

  const Dataset* dataset_;
  at::Tensor values_;  // of a regression, or the probabilities of `classes_`
  at::Tensor classes_;
};

// A signed number, such as the class -1, is none.
bool is_formula(const std::string& text) {
  const std::size_t first = text.find_first_not_of(" \t\r\n");
  if (first == std::string::npos || text.find_first_of("=+-@") != first) {
    return false;
  }
  char* end = nullptr;
  std::strtod(text.c_str(), &end);
  return *end != '\0' || text.find_first_not_of("+-.0123456789eE") != std::string::npos;
}

std::string spreadsheet_cell(const Value& value) {
  if (value.kind != Value::Kind::kString) {
    return value.kind == Value::Kind::kNull ? "" : to_json(value, -1);
  }
  std::string text = is_formula(value.string) ? "'" + value.string : value.string;
  if (text.find_first_of(",;\"\t\r\n") == std::string::npos && trim(text) == text) {
    return text;
  }
  return fmt::format("\"{}\"", join(split(text, '"'), "\"\""));
}

// Every element of a sample's outputs.
NamedCells output_cells(const Predictions& part, int64_t sample) {
  NamedCells cells;
  for (std::size_t k = 0; k < part.outputs.size(); ++k) {
    const at::Tensor& output = part.outputs[k];
    if (output.dim() == 0 || output.size(0) != part.samples) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("output {} of shape [{}] has no row per sample, so it cannot be "
                              "written as CSV; give --out a .safetensors file",
                              k, fmt::join(output.sizes().vec(), ", ")))
          .in_file(part.file);
    }
    const at::Tensor row = output.select(0, sample).to(at::kCPU, at::kDouble).contiguous();
    for (int64_t i = 0; i < row.numel(); ++i) {
      cells.emplace_back(fmt::format("output{}_{}", k, i),
                         finite_or_null(row.const_data_ptr<double>()[i]));
    }
  }
  return cells;
}

std::string sample_id(const Predictions& part, int64_t sample) {
  return part.ids.empty() ? "" : part.ids.at(static_cast<std::size_t>(sample));
}

// Rows wait in a spool, because the header depends on all of them: a later file may have IDs.
class CsvPredictions final : public PredictionFile {
 public:
  explicit CsvPredictions(const Dataset* dataset) : dataset_(dataset) {}

  void add(const Predictions& part) override {
    if (id_name_.empty() && !part.ids.empty()) {
      const auto taken = {"", "file", "sample", "class", "name", "probability", "value"};
      id_name_ =
          std::find(taken.begin(), taken.end(), part.id_name) == taken.end() ? part.id_name : "id";
    }
    const SampleAnswers meaning(part, dataset_);
    for (int64_t sample = 0; sample < part.samples; ++sample) {
      const std::string id = sample_id(part, sample);
      check_digits(id);
      const std::string row =
          fmt::format("{},{},", spreadsheet_cell(Value::of(part.file)), part.first + sample);
      const std::string id_cell = spreadsheet_cell(Value::of(id));
      const std::string cells = answer_cells(part, meaning, sample);
      is_ascii_ = is_ascii_ && is_ascii(row) && is_ascii(id_cell) && is_ascii(cells);
      const RowLengths lengths = {row.size(), id_cell.size(), cells.size()};
      rows_.append(fmt::format(
          "{}{}{}{}", std::string_view(reinterpret_cast<const char*>(&lengths), sizeof lengths),
          row, id_cell, cells));
    }
  }

  std::vector<std::string> commit(const std::string& path) override {
    const std::string header = fmt::format(
        "file,sample,{}{}\n", id_name_.empty() ? "" : spreadsheet_cell(Value::of(id_name_)) + ",",
        join(*names_, ","));
    AtomicFile file(path);
    // Excel reads a file as UTF-8 only if it starts with a byte order mark.
    file.append(is_ascii_ && is_ascii(header) ? header : "\xEF\xBB\xBF" + header);
    rows_.replay([&](std::string_view piece) { file.append(joined_rows(piece)); });
    file.commit();
    for (int64_t i = 0; dataset_ != nullptr && i < dataset_->num_classes(); ++i) {
      check_digits(dataset_->class_name(i));
    }
    if (inexact_.empty()) {
      return {};
    }
    return {fmt::format("a spreadsheet drops digits of {} unless you import its column as text",
                        in_quotes(inexact_))};
  }

 private:
  // Precedes a row in the spool.
  struct RowLengths {
    std::size_t before_id = 0;
    std::size_t id = 0;
    std::size_t after_id = 0;
  };

  static bool is_ascii(const std::string& text) {
    return std::ranges::all_of(text, [](unsigned char c) { return c < 0x80; });
  }

  // A spreadsheet would drop digits of 007. Quotes do not prevent that, and a prefix would change
  // the text for every other reader.
  void check_digits(const std::string& text) {
    constexpr std::size_t kExactDigits = 15;
    if (inexact_.empty() && text.size() > 1 && (text[0] == '0' || text.size() > kExactDigits) &&
        text.find_first_not_of("0123456789") == std::string::npos) {
      inexact_ = text;
    }
  }

  std::string answer_cells(const Predictions& part, const SampleAnswers& meaning, int64_t sample) {
    NamedCells answer = meaning.known() ? meaning.cells(sample) : NamedCells();
    // Without a dataset, it is only a guess that the first output holds class scores.
    if (!meaning.known() || dataset_ == nullptr) {
      const NamedCells elements = output_cells(part, sample);
      answer.insert(answer.end(), elements.begin(), elements.end());
    }
    std::vector<std::string> names;
    std::vector<std::string> cells;
    for (const auto& [name, value] : answer) {
      names.push_back(name);
      cells.push_back(spreadsheet_cell(value));
    }
    if (names_ && names != *names_) {
      throw Error(ErrorCode::kInvalidArgument,
                  "its outputs have other shapes than the first file's; run predict once per file")
          .in_file(part.file);
    }
    names_ = std::move(names);
    return join(cells, ",");
  }

  std::string joined_rows(std::string_view piece) const {
    const auto take = [&piece](std::size_t bytes) {
      return std::exchange(piece, piece.substr(bytes)).substr(0, bytes);
    };
    std::string text;
    while (!piece.empty()) {
      RowLengths lengths;
      std::memcpy(&lengths, take(sizeof lengths).data(), sizeof lengths);
      text += take(lengths.before_id + lengths.id);
      text += id_name_.empty() ? "" : ",";
      text.append(take(lengths.after_id)).append("\n");
    }
    return text;
  }

  const Dataset* dataset_;
  std::string id_name_;                            // empty if no file has IDs
  std::optional<std::vector<std::string>> names_;  // of the columns after the ID
  std::string inexact_;                            // an example for the warning
  bool is_ascii_ = true;
  Spool rows_;
};

// Concatenates each output along dimension 0.
class TensorPredictions final : public PredictionFile {
 public:
  explicit TensorPredictions(const Dataset* dataset) : dataset_(dataset) {}

  void add(const Predictions& part) override {
    std::vector<NamedTensor> tensors;
    if (const at::Tensor values = regression_values(part.outputs[0], part.samples, dataset_);
        values.defined()) {
      tensors.push_back({"value", "", values});  // first, to be aligned
    }
    for (std::size_t k = 0; k < part.outputs.size(); ++k) {
      tensors.push_back({fmt::format("output{}", k), "", part.outputs[k]});
    }
    const bool is_first = entries_.empty();
    bytes_.resize(tensors.size());
    for (std::size_t k = 0; k < tensors.size(); ++k) {
      if (is_first) {
        entries_.push_back(entry_of(tensors[k]));
      } else {
        extend(entries_.at(k), tensors[k].tensor.sizes().vec(), part.file);
      }
      const at::Tensor dense = tensors[k].tensor.cpu().resolve_conj().resolve_neg().contiguous();
      bytes_[k].append({static_cast<const char*>(dense.const_data_ptr()), dense.nbytes()});
    }
  }

  std::vector<std::string> commit(const std::string& path) override {
    AtomicFile file(path);
    file.append(safetensors_header(entries_, {{"format", "pt"}}));
    for (Spool& bytes : bytes_) {
      bytes.replay([&file](std::string_view piece) { file.append(piece); });
    }
    file.commit();
    return {};
  }

 private:
  static void extend(TensorEntry& entry, const std::vector<int64_t>& shape,
                     const std::string& file) {
    if (shape.empty() || shape.size() != entry.shape.size() ||
        !std::equal(shape.begin() + 1, shape.end(), entry.shape.begin() + 1)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("--out cannot concatenate {} of shape [{}] with the earlier [{}]; "
                              "run predict once per file",
                              entry.name, fmt::join(shape, ", "), fmt::join(entry.shape, ", ")))
          .in_file(file);
    }
    entry.shape[0] += shape[0];
  }

  const Dataset* dataset_;
  std::vector<TensorEntry> entries_;
  std::vector<Spool> bytes_;  // by entry
};

}  // namespace

void PredictionPrinter::add(const Predictions& part) {
  const SampleAnswers meaning(part, dataset_);
  const at::Tensor& first = part.outputs[0];
  const bool per_sample = first.dim() > 0 && first.size(0) == part.samples;
  const std::vector<int64_t> shape = first.sizes().slice(per_sample ? 1 : 0).vec();
  std::string lines;
  for (int64_t sample = 0; sample < part.samples; ++sample, ++num_samples_) {
    if (num_samples_ < max_lines_) {
      lines += fmt::format(
          "{}{}: {}{}\n", part.file,
          part.first + part.samples == 1 ? "" : fmt::format("[{}]", part.first + sample),
          meaning.known() ? meaning.text(sample)
                          : fmt::format("output of shape [{}]", fmt::join(shape, ", ")),
          part.ids.empty() ? "" : ", ID " + in_quotes(sample_id(part, sample)));
    }
    if (!output_.json()) {
      continue;
    }
    Value answer = Value::map();
    answer.set("file", Value::of(part.file));
    answer.set("sample", Value::of(part.first + sample));
    answer.set("shape", value_list(shape));
    for (auto& [key, value] : meaning.known() ? meaning.cells(sample) : NamedCells()) {
      answer.set(key, std::move(value));
    }
    if (!part.ids.empty()) {
      answer.set("id", Value::of(sample_id(part, sample)));
    }
    json_.append(fmt::format("{}\n    {}", num_samples_ > 0 ? "," : "", to_json(answer, -1)));
  }
  output_.text(lines);
}

void PredictionPrinter::print_document(const Value& rest) {
  if (!output_.json()) {
    return;
  }
  output_.answer("{\n  \"predictions\": [");
  json_.replay([this](std::string_view piece) { output_.answer(std::string(piece)); });
  std::string end = "\n  ]";
  for (const auto& [key, value] : rest.object) {
    end += fmt::format(",\n  \"{}\": {}", key, to_json(value, -1));
  }
  output_.answer(end + "\n}\n");
}

std::unique_ptr<PredictionFile> prediction_file_for(const std::string& path,
                                                    const Dataset* dataset) {
  if (has_suffix(path, ".csv")) {
    return std::make_unique<CsvPredictions>(dataset);
  }
  return std::make_unique<TensorPredictions>(dataset);
}

}  // namespace millrace::cli
