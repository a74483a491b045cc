#include "millrace/methods/diffusion/torch/internal/sampling_rank.h"

#include <ATen/ops/full.h>

#include <algorithm>
#include <utility>

#include "millrace/core/action.h"

namespace millrace::internal {
namespace {

constexpr int64_t kNeverCached = -1;

MessageTag sampling_tag(int from, int to, int64_t index, int64_t block) {
  return {.kind = static_cast<uint8_t>(ActionKind::kSendForward),
          .stage = from,
          .microbatch = index,
          .tensor = static_cast<int32_t>(block),
          .to_stage = to};
}

}  // namespace

SamplingRank::SamplingRank(Denoiser denoiser, std::unique_ptr<Communicator> communicator,
                           const SamplingOptions& options, at::Tensor noise, at::Tensor labels)
    : denoiser_(std::move(denoiser)),
      communicator_(std::move(communicator)),
      options_(&options),
      noise_(std::move(noise)),
      labels_(std::move(labels)) {}

SamplingUsage SamplingRank::usage() const {
  int64_t cache_bytes = 0;
  for (const auto& [block, cache] : caches_) {
    cache_bytes += static_cast<int64_t>(cache.keys_and_values.nbytes());
  }
  return {denoiser_.parameter_bytes(), cache_bytes, sent_bytes_, received_bytes_};
}

at::Tensor SamplingRank::model_input(const at::Tensor& latents, int64_t step) const {
  const double time = 1 - static_cast<double>(step) / static_cast<double>(options_->steps);
  return diffusion().conditioned(latents, at::full({latents.size(0)}, time, at::kDouble), labels_);
}

// Two operators, because a fused one may round differently in its vector loop and its remainder.
void SamplingRank::euler_step(const at::Tensor& latents, const at::Tensor& velocity) const {
  latents.sub_(velocity.mul(1 / static_cast<double>(options_->steps)));
}

void SamplingRank::write_cache(int64_t block, int64_t step, RowRange tokens,
                               const at::Tensor& keys_and_values) {
  BlockCache& cache = caches_[block];
  if (cache.steps.empty()) {
    cache.keys_and_values = keys_and_values.new_empty(
        {keys_and_values.size(0), diffusion().tokens(), keys_and_values.size(2)});
    cache.steps.assign(static_cast<std::size_t>(diffusion().tokens()), kNeverCached);
  }
  select_tokens(cache.keys_and_values, tokens).copy_(keys_and_values);
  std::fill(cache.steps.begin() + tokens.begin, cache.steps.begin() + tokens.end, step);
}

at::Tensor SamplingRank::read_cache(int64_t block, int64_t step, RowRange tokens) const {
  const BlockCache& cache = caches_.at(block);
  MILLRACE_CHECK(std::ranges::min(cache.steps) != kNeverCached, "a warm-up step fills the cache");
  if (options_->on_attention) {
    AttentionRecord record{.block = block, .step = step, .queries = tokens};
    for (const int64_t made : cache.steps) {
      record.ages.push_back(step - made);
    }
    options_->on_attention(record);
  }
  return cache.keys_and_values;
}

void SamplingRank::send(int to, int64_t index, int64_t block, const at::Tensor& tensor) {
  const Transfer transfer =
      communicator_->send(to, sampling_tag(number(), to, index, block), tensor.contiguous());
  sent_bytes_ += to == number() ? 0 : transfer.bytes;
}

at::Tensor SamplingRank::receive(int from, int64_t index, int64_t block) {
  Transfer transfer;
  at::Tensor tensor =
      communicator_->receive(from, sampling_tag(from, number(), index, block), nullptr, &transfer);
  received_bytes_ += from == number() ? 0 : transfer.bytes;
  return tensor;
}

}  // namespace millrace::internal
