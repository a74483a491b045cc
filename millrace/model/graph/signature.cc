#include "millrace/model/graph/signature.h"

#include <ATen/ops/tensor.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/graph/compiled_graph.h"
#include "millrace/model/graph/graph_reader.h"
#include "millrace/model/graph/sample_shape.h"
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
    statistics_values_.emplace_back();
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
  statistics_values_.resize(scope.values.size());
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
                fmt::format("the model takes {} tensors ({}), but the batch has {}", inputs_.size(),
                            join(input_names(), ", "),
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

Batch BatchSignature::microbatch(const Batch& whole, int64_t first, int64_t count) const {
  const internal::NativeGuard guard;
  Tensors tensors = tensors_of(whole);
  std::vector<int64_t> sizes = sizes_of(tensors);
  Tensors values = statistics_values_;
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    values[i] = tensors[i].to(inputs_[i].dtype).contiguous();
    tensors[i] = has_samples(i) ? values[i].narrow(0, first, count) : values[i];
  }
  for (at::Tensor& statistic : statistics_->run(values, sizes)) {
    tensors.push_back(std::move(statistic));
  }
  sizes[kMicrobatchSymbol] = count;
  tensors.push_back(at::tensor(sizes, at::kLong));
  return {tensors.front(), at::tensor({count, sizes[kWholeBatchSymbol]}, at::kLong),
          Tensors(tensors.begin() + 1, tensors.end())};
}

}  // namespace millrace
