#include "millrace/model/convert/signature.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/model/convert/additive_statistics.h"
#include "millrace/model/convert/graph_reader.h"
#include "millrace/model/device/copies.h"
#include "millrace/model/exec/compiled_graph.h"
#include "millrace/model/internal/native.h"

namespace millrace {
namespace {

constexpr int kMicrobatchSymbol = 0;
constexpr int kWholeBatchSymbol = 1;
constexpr int64_t kUnbound = -1;
constexpr std::size_t kMaxSymbols = 1000;

// Floating-point types convert into each other, and so do integers.
bool converts_to(at::ScalarType given, at::ScalarType expected) {
  return given == expected || (at::isFloatingType(given) && at::isFloatingType(expected)) ||
         (at::isIntegralType(given, false) && expected == at::kLong);
}

// The last input of a microbatch holds the value of each symbol.
std::vector<int64_t> symbol_values_of(const Batch& microbatch) {
  const at::Tensor& values = microbatch.extra.back();
  const int64_t* first = values.const_data_ptr<int64_t>();
  return std::vector<int64_t>(first, first + values.numel());
}

Batch assemble_microbatch(Tensors tensors, const Tensors& statistics,
                          const std::vector<int64_t>& sizes) {
  tensors.insert(tensors.end(), statistics.begin(), statistics.end());
  tensors.push_back(at::tensor(sizes, at::kLong));
  return {tensors.front(),
          at::tensor({sizes[kMicrobatchSymbol], sizes[kWholeBatchSymbol]}, at::kLong),
          Tensors(tensors.begin() + 1, tensors.end())};
}

void drop_unread_values(const Graph& graph, Tensors& values) {
  const ValueSet reads = free_values(graph);
  for (std::size_t i = 0; i < values.size(); ++i) {
    if (!reads.contains(GraphValue{i})) {
      values[i].reset();
    }
  }
}

// Per row of a boolean matrix, the position after its last true element; 0 if it has none.
std::vector<int64_t> true_prefix_lengths(const at::Tensor& flags) {
  const at::Tensor dense = flags.contiguous();
  const int64_t columns = dense.size(1);
  std::vector<int64_t> lengths(static_cast<std::size_t>(dense.size(0)), columns);
  const bool* row = dense.const_data_ptr<bool>();
  for (int64_t& length : lengths) {
    while (length > 0 && !row[length - 1]) {
      --length;
    }
    row += columns;
  }
  return lengths;
}

}  // namespace

at::ScalarType read_dtype(Reader& reader) {
  const std::string name = reader.text("dtype");
  const std::optional<at::ScalarType> dtype = find_dtype(name);
  if (!dtype) {
    throw reader.error("dtype", "unknown dtype " + in_quotes(name));
  }
  return *dtype;
}

Batch batch_of(Tensors tensors) {
  tensors.resize(std::max<std::size_t>(tensors.size(), 2));
  return {tensors[0], tensors[1], Tensors(tensors.begin() + 2, tensors.end())};
}

Tensors tensors_of(const Batch& batch) {
  Tensors tensors = batch.inputs();
  if (batch.target.defined()) {
    tensors.insert(tensors.begin() + 1, batch.target);
  }
  return tensors;
}

BatchSignature::BatchSignature(Reader& manifest, const StateDict& constants) {
  std::vector<Reader> inputs = manifest.objects("inputs");
  for (Reader& input : inputs) {
    read_input(input);
  }
  if (inputs_.empty() || !has_samples(0)) {
    throw manifest.error("inputs", "expected a first input whose shape starts with B");
  }
  Reader example = manifest.object("example");
  sample_sizes_ = {1, 1};
  for (std::size_t s = sample_sizes_.size(); s < symbols_.size(); ++s) {
    sample_sizes_.push_back(example.count(symbols_[s], 0));
  }
  const TensorSpecs examples = specs();
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    const std::vector<int64_t>& shape = examples[i].sample_shape;
    internal::checked_sample_shape(inputs[i], std::vector<double>(shape.begin(), shape.end()));
  }
  for (Reader& guard : manifest.objects("guards")) {
    const Value* holds = guard.raw("holds");
    guards_.push_back({{holds == nullptr ? Value() : *holds, symbols_}, guard.text("text")});
    guard.finish();
  }
  internal::GraphScope scope{symbols_};
  for (const std::string& name : value_names_) {
    statistics_values_.push_back(at::empty({0}));  // stands for the input
    scope.add(name);
  }
  for (const auto& [name, tensor] : constants) {
    statistics_values_.push_back(tensor);
    scope.add("tensor." + name);
  }
  const Graph statistics = manifest.has("statistics")
                               ? internal::read_graph(manifest.object("statistics"), scope)
                               : Graph();
  statistics_ = std::make_shared<CompiledGraph>(statistics);
  has_additive_statistics_ =
      statistics.outputs.empty() || internal::are_additive_statistics(*manifest.raw("statistics"));
  statistics_values_.resize(scope.values.size());
  drop_unread_values(statistics, statistics_values_);
  for (std::size_t i = 0; i < statistics.outputs.size(); ++i) {
    value_names_.push_back(fmt::format("statistic.{}", i));
  }
  value_names_.emplace_back("(sizes)");
}

void BatchSignature::read_input(Reader& reader) {
  Input input{reader.text("name"), read_dtype(reader), {}};
  const Value* shape = reader.raw("shape");
  if (shape == nullptr || shape->kind != Value::Kind::kArray) {
    throw reader.error("shape", "expected a list of sizes and symbols");
  }
  for (const Value& size : shape->array) {
    if (size.kind == Value::Kind::kInteger && size.integer >= 0) {
      input.shape.push_back({.size = size.integer});
      continue;
    }
    const auto symbol = std::ranges::find(symbols_, size.string) - symbols_.begin();
    if (size.string.empty() || symbol == kWholeBatchSymbol ||
        (symbol == kMicrobatchSymbol && !input.shape.empty())) {
      throw reader.error("shape", "expected sizes and symbols, with B in dimension 0 only");
    }
    if (symbol == std::ssize(symbols_)) {
      if (symbols_.size() == kMaxSymbols) {
        throw reader.error("shape", fmt::format("expected at most {} symbols", kMaxSymbols));
      }
      symbols_.push_back(size.string);
    }
    input.shape.push_back({.symbol = static_cast<int>(symbol)});
  }
  reader.finish();
  value_names_.push_back(fmt::format("input.{}", inputs_.size()));
  inputs_.push_back(std::move(input));
}

std::vector<std::string> BatchSignature::input_names() const {
  std::vector<std::string> names(inputs_.size());
  std::ranges::transform(inputs_, names.begin(), &Input::name);
  return names;
}

bool BatchSignature::has_samples(std::size_t input) const {
  const std::vector<Dimension>& shape = inputs_.at(input).shape;
  return !shape.empty() && shape[0].symbol == kMicrobatchSymbol;
}

TensorSpecs BatchSignature::specs() const {
  TensorSpecs specs(value_names_.size(), {{}, at::ScalarType::Undefined, true, false});
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    specs[i].dtype = inputs_[i].dtype;
    for (const Dimension& dim : inputs_[i].shape) {
      if (dim.symbol != kMicrobatchSymbol) {
        specs[i].sample_shape.push_back(
            dim.symbol < 0 ? dim.size : sample_sizes_[static_cast<std::size_t>(dim.symbol)]);
      }
    }
  }
  return specs;
}

void BatchSignature::reject(const Input& input, const at::Tensor& found,
                            const std::vector<int64_t>& sizes) const {
  std::vector<std::string> shape;
  for (const Dimension& dim : input.shape) {
    const auto s = static_cast<std::size_t>(dim.symbol);
    shape.push_back(dim.symbol < 0         ? std::to_string(dim.size)
                    : sizes[s] == kUnbound ? symbols_[s]
                                           : fmt::format("{}={}", symbols_[s], sizes[s]));
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("input {}: expected {} [{}], found {} {}", in_quotes(input.name),
                          dtype_name(input.dtype), join(shape, ", "),
                          dtype_name(found.scalar_type()), internal::shape_text(found.sizes())));
}

std::vector<int64_t> BatchSignature::bind(const Tensors& tensors) const {
  if (tensors.size() != inputs_.size() || !std::ranges::all_of(tensors, &at::Tensor::defined)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the model takes {} ({}), but the batch has {}",
                            counted(std::ssize(inputs_), "tensor"), join(input_names(), ", "),
                            std::ranges::count_if(tensors, &at::Tensor::defined)));
  }
  std::vector<int64_t> sizes(symbols_.size(), kUnbound);
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    const Input& input = inputs_[i];
    bool fits = tensors[i].dim() == std::ssize(input.shape) &&
                converts_to(tensors[i].scalar_type(), input.dtype);
    for (std::size_t d = 0; fits && d < input.shape.size(); ++d) {
      const int64_t size = tensors[i].sizes()[d];
      const Dimension& dim = input.shape[d];
      const auto s = static_cast<std::size_t>(dim.symbol);
      if (dim.symbol >= 0 && sizes[s] == kUnbound && size > 0) {
        sizes[s] = size;
      }
      fits = size == (dim.symbol < 0 ? dim.size : sizes[s]);
    }
    if (!fits) {
      reject(input, tensors[i], sizes);
    }
  }
  sizes[kWholeBatchSymbol] = sizes[kMicrobatchSymbol];
  return sizes;
}

std::vector<int64_t> BatchSignature::sizes_of(const Tensors& tensors) const {
  std::vector<int64_t> sizes = bind(tensors);
  for (const Guard& guard : guards_) {
    if (!guard.holds.evaluate(sizes).toBool()) {
      std::vector<std::string> found;
      for (std::size_t s = 0; s < sizes.size(); ++s) {
        if (s != kWholeBatchSymbol) {
          found.push_back(fmt::format("{} = {}", symbols_[s], sizes[s]));
        }
      }
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("the converted model needs {}, but this batch has {}", guard.text,
                              join(found, ", ")));
    }
  }
  return sizes;
}

Tensors BatchSignature::as_inputs(Tensors tensors) const {
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    tensors[i] = tensors[i].to(inputs_[i].dtype).contiguous();
  }
  return tensors;
}

// On a device if any operand is there, so that the host waits for none.
Tensors BatchSignature::run_statistics(const Tensors& inputs,
                                       const std::vector<int64_t>& sizes) const {
  Tensors values = statistics_values_;
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    if (values[i].defined()) {
      values[i] = inputs[i].to(inputs_[i].dtype).contiguous();
    }
  }
  const auto away = std::ranges::find_if(
      values, [](const at::Tensor& value) { return value.defined() && !value.is_cpu(); });
  if (away == values.end()) {
    return statistics_->run(values, sizes);
  }
  const ParameterStore store(at::kFloat, away->device());
  for (at::Tensor& value : values) {
    move_to(value, store.device());
  }
  return statistics_->run(values, sizes, {.store = &store});
}

Batch BatchSignature::microbatch(const Batch& whole, int64_t first, int64_t count) const {
  const internal::NativeGuard guard;
  Tensors tensors = tensors_of(whole);
  std::vector<int64_t> sizes = sizes_of(tensors);
  const Tensors statistics = run_statistics(tensors, sizes);
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    if (has_samples(i)) {
      tensors[i] = tensors[i].narrow(0, first, count);
    }
  }
  sizes[kMicrobatchSymbol] = count;
  return assemble_microbatch(as_inputs(std::move(tensors)), statistics, sizes);
}

std::vector<int64_t> BatchSignature::symbols_of_rows(const Batch& rows) const {
  std::vector<int64_t> sizes = bind(tensors_of(rows));
  sizes[kMicrobatchSymbol] = sizes[kWholeBatchSymbol] = 0;
  return sizes;
}

bool BatchSignature::accepts(std::vector<int64_t> sizes, int64_t whole_samples) const {
  if (sizes.size() != symbols_.size()) {
    return false;
  }
  sizes[kMicrobatchSymbol] = sizes[kWholeBatchSymbol] = whole_samples;
  return guards_hold(sizes);
}

Tensors BatchSignature::statistics_of(const Batch& rows) const {
  const internal::NativeGuard guard;
  const Tensors tensors = tensors_of(rows);
  const std::vector<int64_t> sizes = bind(tensors);
  return run_statistics(tensors, sizes);
}

Batch BatchSignature::microbatch_of_rows(const Batch& rows, const Tensors& statistics,
                                         int64_t whole_samples) const {
  const internal::NativeGuard guard;
  const Tensors tensors = tensors_of(rows);
  std::vector<int64_t> sizes = bind(tensors);
  sizes[kWholeBatchSymbol] = whole_samples;
  return assemble_microbatch(as_inputs(tensors), statistics, sizes);
}

std::size_t BatchSignature::mask_index() const {
  const auto found = std::ranges::find_if(inputs_, [](const Input& input) {
    return input.name == "attention_mask" && input.shape.size() == 2 &&
           input.shape[0].symbol == kMicrobatchSymbol && input.shape[1].symbol >= 0;
  });
  return static_cast<std::size_t>(found - inputs_.begin());
}

bool BatchSignature::has_padding_mask() const { return mask_index() < inputs_.size(); }

bool BatchSignature::guards_hold(const std::vector<int64_t>& sizes) const {
  return std::ranges::all_of(
      guards_, [&sizes](const Guard& guard) { return guard.holds.evaluate(sizes).toBool(); });
}

std::vector<int64_t> BatchSignature::unpadded_lengths(const Batch& all) const {
  MILLRACE_CHECK(has_padding_mask());
  const internal::NativeGuard guard;
  const Tensors tensors = all.inputs();
  const int symbol = inputs_[mask_index()].shape[1].symbol;
  const at::Tensor attended = tensors[mask_index()].ne(0);
  // Attention spreads over all positions of a sample whose mask is all 0, so it stays whole.
  at::Tensor used = attended.logical_or(attended.any(1, /*keepdim=*/true).logical_not());
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    const Input& input = inputs_[i];
    const bool is_target = input.name == "labels" || input.name.starts_with("target");
    if (is_target && input.dtype == at::kLong && has_samples(i) && input.shape.size() == 2 &&
        input.shape[1].symbol == symbol) {
      used = used.logical_or(tensors[i].ge(0));
    }
  }
  std::vector<int64_t> lengths = true_prefix_lengths(used);
  std::vector<int64_t> sizes = symbol_values_of(all);
  int64_t& tried = sizes[static_cast<std::size_t>(symbol)];
  for (int64_t& length : lengths) {
    tried = length;
    while (tried < used.size(1) && !guards_hold(sizes)) {
      ++tried;
    }
    length = tried;
  }
  return lengths;
}

Batch BatchSignature::trimmed(const Batch& all, const std::vector<int64_t>& samples,
                              int64_t length) const {
  MILLRACE_CHECK(has_padding_mask());
  const internal::NativeGuard guard;
  const int symbol = inputs_[mask_index()].shape[1].symbol;
  const at::Tensor rows = at::tensor(samples, at::kLong);
  Tensors tensors = all.inputs();
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    for (std::size_t d = 0; d < inputs_[i].shape.size(); ++d) {
      if (inputs_[i].shape[d].symbol == symbol) {
        tensors[i] = tensors[i].narrow(static_cast<int64_t>(d), 0, length);
      }
    }
    tensors[i] = (has_samples(i) ? tensors[i].index_select(0, rows) : tensors[i]).contiguous();
  }
  const int64_t count = std::ssize(samples);
  std::vector<int64_t> sizes = symbol_values_of(all);
  sizes[kMicrobatchSymbol] = count;
  sizes[static_cast<std::size_t>(symbol)] = length;
  tensors.back() = at::tensor(sizes, at::kLong);
  return {tensors.front(), at::tensor({count, sizes[kWholeBatchSymbol]}, at::kLong),
          Tensors(tensors.begin() + 1, tensors.end())};
}

}  // namespace millrace
