// The arguments of the attention operators (docs/model-folder.md). Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/core/ivalue.h>

#include <array>
#include <cstdint>
#include <optional>
#include <vector>

#include "millrace/model/kernels/attention.h"

namespace millrace::internal {

// Where some queries and keys lie in a sequence of `length` tokens.
struct AttentionBlock {
  int64_t length = 0;
  int64_t first_query = 0;
  int64_t first_key = 0;
};

struct AttentionCall {
  // The places of the arguments. Only the backward operator has those from kGradient on.
  enum Argument : std::size_t {
    kQuery,
    kKey,
    kValue,
    kMask,
    kLiveQueries,
    kIsCausal,
    kScale,
    kSoftmax,
    kDropout,
    kBatchDim,
    kSite,
    kRandomKey,
    kPart,
    kParts,
    kGradient,
    kOutput,
    kLogSums,
    kNeedsScoreGradient,
  };

  at::Tensor query;  // [B, H, T, D]
  at::Tensor key;    // [B, K, S, D], where K divides H
  at::Tensor value;  // [B, K, S, E]
  at::Tensor mask;
  at::Tensor live_queries;
  bool is_causal = false;
  double scale = 1;
  kernels::AttentionSoftmax softmax = kernels::AttentionSoftmax::kFlash;
  double keep = 1;  // 1 - dropout_p
  int64_t batch_dim = -1;
  int64_t site = 0;
  at::Tensor random_key;
  int64_t part = 0;
  int64_t parts = 1;
  at::Tensor gradient;
  at::Tensor output;
  at::Tensor log_sums;
  bool needs_score_gradient = false;
  std::size_t num_results = 2;
  // Set for a block of ring attention. The backward pass then takes `output` and `log_sums` over
  // all keys. For unfused_attention(), `log_sums` has a fourth dimension: each query's largest
  // score, and the log-sum-exp of its scores minus that.
  std::optional<AttentionBlock> block;

  bool is_backward() const { return num_results > 2; }
  bool has_boolean_mask() const { return mask.defined() && mask.scalar_type() == at::kBool; }
  // Whether the shapes and options fit each other. The methods below need that.
  bool is_valid() const;
  void check() const;  // throws c10::Error unless it is valid
  std::array<int64_t, 4> score_sizes() const;
  std::array<int64_t, 4> draw_sizes() const;  // with the heads of all parts
  // This also gives the mask four dimensions, of which the last is not broadcast.
  void make_rows_contiguous();
};

// Each reads a forward or a backward operator: Millrace's, or libtorch's fused one for the CPU.
AttentionCall read_attention(c10::ArrayRef<c10::IValue> arguments);
AttentionCall read_flash_attention(c10::ArrayRef<c10::IValue> arguments);

// The results of a valid call, from whole score matrices. Only a block reads `output` and
// `log_sums`.
std::vector<at::Tensor> unfused_attention(AttentionCall call);
// Those of Millrace's kernel, for a valid call in float32 on the CPU, without empty tensors.
std::vector<at::Tensor> kernel_attention(AttentionCall call);

}  // namespace millrace::internal
