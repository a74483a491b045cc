#include "millrace/runtime/call/call.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <string>
#include <utility>

#include "millrace/comm/device_tensors.h"
#include "millrace/comm/inproc/sum.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/convert/row_balance.h"
#include "millrace/runtime/call/internal/rank_pass.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {
namespace {

// Divides the samples in proportion to the shares. Empty if the result would have a microbatch that
// is too small, or too many.
std::vector<int64_t> sizes_by_shares(const std::vector<int64_t>& shares, int64_t samples,
                                     int64_t least_samples, int64_t max_filled) {
  const auto total = static_cast<double>(std::reduce(shares.begin(), shares.end()));
  std::vector<int64_t> sizes;
  int64_t before = 0;
  int64_t dealt = 0;
  for (const int64_t share : shares) {
    before += share;
    const int64_t end =
        std::llround(static_cast<double>(samples) * static_cast<double>(before) / total);
    sizes.push_back(end - std::exchange(dealt, end));
  }
  const auto is_too_small = [&](int64_t size) { return size > 0 && size < least_samples; };
  const bool is_usable = std::ranges::none_of(sizes, is_too_small) &&
                         std::ssize(sizes) - std::ranges::count(sizes, 0) <= max_filled;
  return is_usable ? sizes : std::vector<int64_t>();
}

}  // namespace

Call::Call(std::shared_ptr<const CallProgram> called, StateDict model_tensors, Tensors whole_inputs,
           std::vector<int64_t> sizes, uint64_t draw_seed, std::optional<int64_t> max_filled,
           const std::vector<int64_t>& shares)
    : program(std::move(called)),
      tensors(std::move(model_tensors)),
      inputs(std::move(whole_inputs)),
      seed(draw_seed) {
  const Batch whole = batch_of(inputs);
  const Model& model = program->model();
  const int64_t parts = program->num_microbatches();
  model.converted->signature.check(whole);
  const CallProgram::Binding binding(*program, tensors);
  if (sizes.empty()) {
    const int64_t filled =
        model.converted->whole_batch.empty() ? std::min(parts, max_filled.value_or(parts)) : 1;
    const std::vector<int64_t>& given = shares.empty() ? program->plan().microbatch_sizes : shares;
    if (std::ssize(given) == parts) {
      sizes = sizes_by_shares(given, whole.samples(), least_microbatch(model), filled);
    }
    if (sizes.empty()) {
      sizes = balanced_sizes(model, whole, program->skips_rows() ? filled : 1);
    }
    if (sizes.empty()) {
      sizes = microbatch_sizes(model, whole.samples(), filled);
    }
    sizes.resize(parts);
  }
  if (std::ssize(sizes) != parts || std::ranges::min(sizes) < 0 ||
      std::reduce(sizes.begin(), sizes.end()) != whole.samples()) {
    throw Error(ErrorCode::kInvalidArgument, "the microbatches do not add up to the batch");
  }
  int64_t first = 0;
  for (const int64_t samples : sizes) {
    const bool runs_here = samples > 0 && program->runs_microbatch(std::ssize(microbatches));
    microbatches.push_back(
        {first, samples, runs_here ? microbatch_of(model, whole, first, samples) : Batch{}});
    first += samples;
  }
}

Call::~Call() = default;

std::pair<double, double> Call::live_shares() const {
  if (!program->skips_rows()) {
    return {1, 1};
  }
  const CallProgram::Binding binding(*program, tensors);
  return live_share_bounds(program->model(), batch_of(inputs));
}

CallResult join_results(std::vector<CallResult> parts, const RunShares& run_shares) {
  CallResult joined = parts.empty() ? CallResult() : std::move(parts.front());
  std::map<std::string, Tensors> later_terms;
  for (std::size_t k = 1; k < parts.size(); ++k) {
    joined.outputs.merge(parts[k].outputs);
    if (joined.codec_warning.empty()) {
      joined.codec_warning = parts[k].codec_warning;
    }
    for (const auto& [name, term] : parts[k].weight_gradients) {
      if (!joined.weight_gradients.try_emplace(name, term).second) {
        later_terms[name].push_back(term);
      }
    }
    for (const auto& [key, term] : parts[k].input_gradients) {
      if (const auto [sum, is_first] = joined.input_gradients.try_emplace(key, term); !is_first) {
        sum->second = sum->second.clone();  // it may be the gradient of an output, too
        add_in_order(sum->second, term);
      }
    }
  }
  const ShareWork add_share = [&](int share, int num_shares) {
    for (const auto& [name, terms] : later_terms) {
      const at::Tensor& sum = joined.weight_gradients.at(name);
      const Share own = share_of(share, num_shares, sum.numel(), sum.element_size());
      const auto elements = [&own](const at::Tensor& tensor) {
        return tensor.view({tensor.numel()}).slice(0, own.begin, own.end);
      };
      Tensors shares(terms.size());
      std::ranges::transform(terms, shares.begin(), elements);
      add_in_order(elements(sum), shares);
    }
  };
  if (!later_terms.empty()) {
    run_shares ? run_shares(add_share) : add_share(0, 1);
  }
  return joined;
}

}  // namespace millrace
