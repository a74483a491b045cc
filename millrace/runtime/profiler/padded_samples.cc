#include "millrace/runtime/profiler/padded_samples.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <string>

#include "millrace/model/convert/converted.h"

namespace millrace {

std::vector<int64_t> unmasked_lengths(const Model& model, const Dataset& data, int64_t batch) {
  if (model.converted == nullptr || !model.converted->signature.has_padding_mask()) {
    return {};
  }
  std::vector<int64_t> indices(static_cast<std::size_t>(std::min(batch, data.size())));
  std::iota(indices.begin(), indices.end(), 0);
  const Batch samples = data.get(indices.data(), std::ssize(indices), model.dtype());
  const BatchSignature& signature = model.converted->signature;
  signature.check_inputs(samples);
  const std::vector<std::string> names = signature.input_names();
  const auto mask = std::ranges::find(names, "attention_mask") - names.begin();
  const at::Tensor counts = tensors_of(samples).at(static_cast<std::size_t>(mask)).ne(0).sum(1);
  const int64_t* first = counts.const_data_ptr<int64_t>();
  return {first, first + counts.numel()};
}

std::vector<int64_t> typical_samples(const std::vector<int64_t>& lengths, int64_t count) {
  std::vector<int64_t> order(lengths.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, {}, [&](int64_t sample) { return lengths[sample]; });
  std::vector<int64_t> chosen;
  for (int64_t i = 0; i < count; ++i) {
    chosen.push_back(order[(2 * i + 1) * std::ssize(order) / (2 * count)]);
  }
  return chosen;
}

// The largest of n normal variables lies about sqrt(ln n) standard deviations above their mean.
double expected_imbalance(const std::vector<int64_t>& lengths, int parts) {
  const double sum = std::accumulate(lengths.begin(), lengths.end(), 0.0);
  if (sum == 0) {
    return 0;
  }
  double squares = 0;
  for (const int64_t length : lengths) {
    squares += std::pow(static_cast<double>(length) - sum / static_cast<double>(lengths.size()), 2);
  }
  return std::sqrt(squares * parts * std::log(parts)) / sum;
}

}  // namespace millrace
