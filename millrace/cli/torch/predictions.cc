#include "millrace/cli/torch/predictions.h"

#include <ATen/ops/cat.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <span>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/checkpoint/safetensors.h"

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

// Empty if no file has IDs.
std::string id_heading(const std::vector<Predictions>& parts) {
  for (const Predictions& part : parts) {
    if (!part.ids.empty()) {
      const auto taken = {"", "file", "sample", "class", "name", "probability", "value"};
      return std::find(taken.begin(), taken.end(), part.id_name) == taken.end() ? part.id_name
                                                                                : "id";
    }
  }
  return "";
}

std::string sample_id(const Predictions& part, int64_t sample) {
  return part.ids.empty() ? "" : part.ids.at(static_cast<std::size_t>(sample));
}

at::Tensor concatenated_output(const std::vector<Predictions>& parts, std::size_t k) {
  const at::Tensor& first = parts[0].outputs[k];
  std::vector<at::Tensor> pieces = {first};
  for (const Predictions& part : std::span(parts).subspan(1)) {
    const at::Tensor& piece = pieces.emplace_back(part.outputs.at(k));
    if (first.dim() == 0 || piece.dim() == 0 || piece.sizes().slice(1) != first.sizes().slice(1)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("--out cannot concatenate output {} of shape [{}] with the first "
                              "file's [{}]; run predict once per file",
                              k, fmt::join(piece.sizes().vec(), ", "),
                              fmt::join(first.sizes().vec(), ", ")))
          .in_file(part.file);
    }
  }
  return pieces.size() == 1 ? first : at::cat(pieces);
}

}  // namespace

void report_predictions(const Predictions& predictions, const Dataset* dataset, Output& output,
                        Value& answers) {
  const SampleAnswers meaning(predictions, dataset);
  const at::Tensor& first = predictions.outputs[0];
  const bool per_sample = first.dim() > 0 && first.size(0) == predictions.samples;
  const std::vector<int64_t> shape = first.sizes().slice(per_sample ? 1 : 0).vec();
  for (int64_t sample = 0; sample < predictions.samples; ++sample) {
    const std::string source = predictions.samples == 1
                                   ? predictions.file
                                   : fmt::format("{}[{}]", predictions.file, sample);
    Value answer = Value::map();
    answer.set("file", Value::of(predictions.file));
    answer.set("sample", Value::of(sample));
    answer.set("shape", value_list(shape));
    std::string text = fmt::format("output of shape [{}]", fmt::join(shape, ", "));
    if (meaning.known()) {
      text = meaning.text(sample);
      for (auto& [key, value] : meaning.cells(sample)) {
        answer.set(key, std::move(value));
      }
    }
    if (!predictions.ids.empty()) {
      answer.set("id", Value::of(sample_id(predictions, sample)));
      text += ", ID " + in_quotes(sample_id(predictions, sample));
    }
    output.text(fmt::format("{}: {}\n", source, text));
    answers.push(std::move(answer));
  }
}

std::vector<std::string> spreadsheet_warnings(const std::vector<Predictions>& parts,
                                              const Dataset* dataset) {
  constexpr std::size_t kExactDigits = 15;
  std::string example;
  const auto check = [&example](const std::string& text) {
    if (example.empty() && text.size() > 1 && (text[0] == '0' || text.size() > kExactDigits) &&
        text.find_first_not_of("0123456789") == std::string::npos) {
      example = text;
    }
  };
  for (const Predictions& part : parts) {
    std::ranges::for_each(part.ids, check);
  }
  for (int64_t i = 0; dataset != nullptr && i < dataset->num_classes(); ++i) {
    check(dataset->class_name(i));
  }
  if (example.empty()) {
    return {};
  }
  return {fmt::format("a spreadsheet drops digits of {} unless you import its column as text",
                      in_quotes(example))};
}

std::string predictions_csv(const std::vector<Predictions>& parts, const Dataset* dataset) {
  const std::string id_name = id_heading(parts);
  std::vector<std::string> header;
  std::string rows;
  for (const Predictions& part : parts) {
    const SampleAnswers meaning(part, dataset);
    for (int64_t sample = 0; sample < part.samples; ++sample) {
      std::vector<std::string> names = {"file", "sample"};
      std::vector<std::string> cells = {spreadsheet_cell(Value::of(part.file)),
                                        std::to_string(sample)};
      NamedCells answer = meaning.known() ? meaning.cells(sample) : NamedCells();
      if (!id_name.empty()) {
        answer.emplace(answer.begin(), id_name, Value::of(sample_id(part, sample)));
      }
      // Without a dataset, it is only a guess that the first output holds class scores.
      if (!meaning.known() || dataset == nullptr) {
        const NamedCells elements = output_cells(part, sample);
        answer.insert(answer.end(), elements.begin(), elements.end());
      }
      for (const auto& [name, value] : answer) {
        names.push_back(spreadsheet_cell(Value::of(name)));
        cells.push_back(spreadsheet_cell(value));
      }
      if (!header.empty() && names != header) {
        throw Error(
            ErrorCode::kInvalidArgument,
            "its outputs have other shapes than the first file's; run predict once per file")
            .in_file(part.file);
      }
      header = std::move(names);
      rows += join(cells, ",") + "\n";
    }
  }
  const std::string table = join(header, ",") + "\n" + rows;
  // Excel reads a file as UTF-8 only if it starts with a byte order mark.
  const bool is_ascii = std::ranges::all_of(table, [](unsigned char c) { return c < 0x80; });
  return is_ascii ? table : "\xEF\xBB\xBF" + table;
}

std::string predictions_safetensors(const std::vector<Predictions>& parts, const Dataset* dataset) {
  std::vector<NamedTensor> tensors;
  for (std::size_t k = 0; k < parts[0].outputs.size(); ++k) {
    tensors.push_back({fmt::format("output{}", k), "", concatenated_output(parts, k)});
  }
  int64_t samples = 0;
  for (const Predictions& part : parts) {
    samples += part.samples;
  }
  if (const at::Tensor values = regression_values(tensors[0].tensor, samples, dataset);
      values.defined()) {
    tensors.insert(tensors.begin(), NamedTensor{"value", "", values});  // first, to be aligned
  }
  return encode_safetensors(tensors, {{"format", "pt"}});
}

}  // namespace millrace::cli
