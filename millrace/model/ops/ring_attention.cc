// Attention for a sequence whose tokens are divided among LayerContext::peers: Liu et al., "Ring
// Attention with Blockwise Transformers for Near-Infinite Context", 2023.
//
// A part keeps its queries. Keys and values pass around the ring, and in the backward pass their
// gradients follow them. Beside its own, a part holds those that it works on and the next ones.
//
// The operators take the arguments of millrace::attention and its backward. A mask has this part's
// queries and all keys. Blocks are merged by their largest scores and their sums, which are kept
// apart: under a huge finite mask, one log-sum-exp would round the sum away.
#include <ATen/ops/arange.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/stack.h>

#include <cmath>
#include <functional>
#include <limits>
#include <utility>
#include <vector>

#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/attention.h"
#include "millrace/model/ops/token_share.h"

namespace millrace::internal {
namespace {

constexpr double kNoScore = -std::numeric_limits<double>::infinity();
// A key whose mask is so far below another's has a probability of 0.
constexpr double kHidingDistance = 1e30;
// Under a lower mask, the kernel's log-sum-exp is too coarse to weigh its block.
constexpr double kCoarseMask = -256;

// Consecutive tokens of a part.
struct TokenRun {
  int64_t first = 0;  // in the sequence
  int64_t place = 0;  // in the part's tensors
  int64_t size = 0;

  at::Tensor of(const at::Tensor& heads) const { return heads.narrow(2, place, size); }
};

std::vector<TokenRun> token_runs(const TokenShare& share) {
  std::vector<TokenRun> runs;
  for (const RowRange range : share.ranges()) {
    if (range.begin < range.end) {
      runs.push_back({range.begin, runs.empty() ? 0 : runs.back().size, range.end - range.begin});
    }
  }
  return runs;
}

class RingAttention {
 public:
  explicit RingAttention(const KernelCall& kernel_call)
      : call_(read_attention(kernel_call.arguments)),
        peers_(kernel_call.peers()),
        length_(kernel_call.context.tokens),
        dtype_(call_.query.scalar_type()),
        wide_(c10::promoteTypes(dtype_, at::kFloat)),
        own_(token_runs(share_at(0))) {
    check();
    prepare_mask();
    uses_kernel_ = runs_own_kernels(kernel_call.context) && wide_ == at::kFloat &&
                   call_.query.numel() > 0 && call_.value.numel() > 0 && !has_coarse_mask();
    for (at::Tensor* tensor : {&call_.query, &call_.gradient, &call_.output}) {
      *tensor = tensor->defined() ? tensor->to(wide_) : *tensor;
    }
  }

  Tensors forward() {
    const at::Tensor output = zero_heads(call_.query, call_.value.size(3));
    const at::Tensor sums = zero_heads(call_.query, 1);
    const at::Tensor largest = zero_heads(call_.query, 1).fill_(kNoScore);
    circulate([&](int step, const at::Tensor& visiting) {
      for (const Block& block : blocks(step, visiting)) {
        merge(block, block.queries.of(output), block.queries.of(largest), block.queries.of(sums));
      }
    });
    const at::Tensor is_empty = sums.eq(0);
    output.div_(sums.masked_fill_(is_empty, 1));
    if (call_.softmax == kernels::AttentionSoftmax::kPlain) {
      output.masked_fill_(is_empty, NAN);
    }
    largest.masked_fill_(is_empty, 0);
    sums.log_();
    if (call_.softmax == kernels::AttentionSoftmax::kFlash) {  // which trusts the rounded sum
      largest.add_(sums);
      sums.zero_();
    }
    return {output.to(dtype_), at::cat({largest, sums}, 3)};
  }

  Tensors backward() {
    const int64_t width = call_.key.size(3);
    const at::Tensor of_queries = zero_heads(call_.query, width);
    at::Tensor of_scores;
    if (call_.needs_score_gradient) {
      const auto [batch, heads, queries, keys] = call_.score_sizes();
      of_scores = call_.query.new_zeros({batch, heads, queries, length_}, dtype_);
    }
    circulate([&](int step, const at::Tensor& visiting) {
      const at::Tensor of_visiting = call_.query.new_zeros(visiting.sizes());
      for (const Block& block : blocks(step, visiting)) {
        const Tensors found = compute(block);
        block.queries.of(of_queries).add_(found[0]);
        block.keys.of(of_visiting).slice(3, 0, width).add_(found[1]);
        block.keys.of(of_visiting).slice(3, width).add_(found[2]);
        if (of_scores.defined()) {
          block.queries.of(of_scores).narrow(3, block.keys.first, block.keys.size).copy_(found[3]);
        }
      }
      send(1, step == 0 ? of_visiting : of_visiting.add_(receive(-1)));
    });
    const at::Tensor of_own = receive(-1).to(dtype_);
    return {of_queries.to(dtype_), of_own.slice(3, 0, width).contiguous(),
            of_own.slice(3, width).contiguous(), of_scores};
  }

 private:
  struct Block {
    TokenRun queries;
    TokenRun keys;
    at::Tensor keys_and_values;
    at::Tensor mask{};
    at::Tensor is_blind{};  // of each query, if there is a mask: it sees none of these keys
  };

  int neighbour(int distance) const {
    return (peers_.part() + peers_.parts() + distance) % peers_.parts();
  }
  TokenShare share_at(int step) const {
    return token_share(length_, neighbour(-step), peers_.parts());
  }

  void check() const {
    AttentionCall own = call_;
    own.mask.reset();
    if (own.is_backward()) {
      own.log_sums = own.log_sums.select(3, 0);
    }
    own.check();
    TORCH_CHECK(own.query.size(2) == share_at(0).size() && own.key.size(2) == own.query.size(2) &&
                    !own.live_queries.defined() && own.parts == 1,
                "expected a query and a key for each of this part's tokens");
  }

  // Leaves a mask of four dimensions that includes the causal one, or none.
  void prepare_mask() {
    at::Tensor& mask = call_.mask;
    if (!mask.defined()) {
      return;
    }
    while (mask.dim() < 4) {
      mask = mask.unsqueeze(0);
    }
    mask = mask.expand({-1, -1, mask.size(2) == 1 ? 1 : call_.query.size(2), length_});
    if (std::exchange(call_.is_causal, false)) {
      const at::Tensor keys = at::arange(length_, mask.options().dtype(at::kLong));
      Tensors queries;
      for (const TokenRun& run : own_) {
        queries.push_back(keys.narrow(0, run.first, run.size));
      }
      const at::Tensor is_later = keys.gt(at::cat(queries).unsqueeze(1));
      mask = mask.masked_fill(is_later, call_.has_boolean_mask() ? 0.0 : kNoScore);
    }
    if (!call_.has_boolean_mask()) {
      highest_mask_ = mask.amax(3, /*keepdim=*/true).to(wide_);
    }
  }

  bool has_coarse_mask() const {
    return highest_mask_.defined() &&
           highest_mask_.lt(kCoarseMask).logical_and(highest_mask_.isfinite()).any().item<bool>();
  }

  // The heads of a token lie side by side, as linear layers have them.
  static at::Tensor zero_heads(const at::Tensor& like, int64_t width) {
    return like.new_zeros({like.size(0), like.size(2), like.size(1), width}).transpose(1, 2);
  }

  void send(int distance, const at::Tensor& tensor) {
    if (peers_.parts() == 1) {
      to_self_ = tensor;
      return;
    }
    Tensors outgoing(static_cast<std::size_t>(peers_.parts()));
    outgoing[neighbour(distance)] = tensor;
    peers_.exchange(outgoing, std::vector<bool>(outgoing.size()), tensor.device());
  }

  at::Tensor receive(int distance) {
    if (peers_.parts() == 1) {
      return to_self_;
    }
    std::vector<bool> incoming(static_cast<std::size_t>(peers_.parts()));
    incoming[neighbour(distance)] = true;
    return peers_.exchange(Tensors(incoming.size()), incoming,
                           call_.query.device())[neighbour(distance)];
  }

  // Calls `work` with each part's keys and values, side by side, while the next ones are under way.
  void circulate(const std::function<void(int step, const at::Tensor& visiting)>& work) {
    at::Tensor visiting = at::cat({call_.key, call_.value}, 3).contiguous();
    for (int step = 0; step + 1 < peers_.parts(); ++step) {
      if (step >= 2) {  // sending never waits, so a slow part would otherwise collect all keys
        send(-1, at::empty({0}));
        receive(1);
      }
      send(1, visiting);
      work(step, visiting);
      visiting = receive(-1);
    }
    work(peers_.parts() - 1, visiting);
  }

  // Those in which some query may see a key.
  std::vector<Block> blocks(int step, const at::Tensor& visiting) const {
    std::vector<Block> found;
    for (const TokenRun& queries : own_) {
      for (const TokenRun& keys : token_runs(share_at(step))) {
        Block block{queries, keys, keys.of(visiting)};
        if (call_.mask.defined()) {
          add_mask(block);
        }
        // On a device, reading the flags would wait for it.
        const bool is_hidden = call_.mask.defined()
                                   ? visiting.is_cpu() && block.is_blind.all().item<bool>()
                                   : call_.is_causal && keys.first > queries.first;
        if (!is_hidden) {
          found.push_back(std::move(block));
        }
      }
    }
    return found;
  }

  void add_mask(Block& block) const {
    const auto rows_of = [&block](const at::Tensor& mask) {
      return mask.size(2) == 1 ? mask : block.queries.of(mask);
    };
    block.mask = rows_of(call_.mask).narrow(3, block.keys.first, block.keys.size);
    block.is_blind = call_.has_boolean_mask()
                         ? block.mask.view(at::kByte).amax(3, /*keepdim=*/true).eq(0)
                         : block.mask.amax(3, /*keepdim=*/true)
                               .to(wide_)
                               .lt(rows_of(highest_mask_).sub(kHidingDistance))
                               .logical_or_(rows_of(highest_mask_).eq(kNoScore));
  }

  Tensors compute(const Block& block) const {
    AttentionCall part = call_;
    const at::Tensor both = block.keys_and_values.to(wide_);
    part.block = AttentionBlock{length_, block.queries.first, block.keys.first};
    part.query = block.queries.of(call_.query);
    part.key = both.slice(3, 0, call_.key.size(3));
    part.value = both.slice(3, call_.key.size(3));
    part.mask =
        block.mask.defined() && !call_.has_boolean_mask() ? block.mask.to(wide_) : block.mask;
    part.is_causal = call_.is_causal && block.keys.first == block.queries.first;
    part.softmax = kernels::AttentionSoftmax::kFlash;  // a block neither renormalizes nor gives NaN
    if (call_.is_backward()) {
      part.gradient = block.queries.of(call_.gradient);
      part.output = block.queries.of(call_.output);
      part.log_sums = block.queries.of(call_.log_sums);
      part.log_sums = uses_kernel_ ? part.log_sums.sum(3) : part.log_sums;
    }
    return uses_kernel_ ? kernel_attention(std::move(part)) : unfused_attention(std::move(part));
  }

  // Adds the block to its queries' weighted values and sums, which are relative to `largest`.
  void merge(const Block& block, const at::Tensor& output, const at::Tensor& largest,
             const at::Tensor& sums) const {
    const Tensors found = compute(block);
    at::Tensor own = uses_kernel_ ? found[1].unsqueeze(3) : found[1].narrow(3, 0, 1);
    if (block.is_blind.defined()) {
      own = own.masked_fill(block.is_blind, kNoScore);
    }
    const at::Tensor joint = largest.maximum(own);
    const at::Tensor shift = joint.masked_fill(joint.eq(kNoScore), 0);
    const at::Tensor of_earlier = largest.sub(shift).exp_();
    const at::Tensor of_block = own.sub(shift);
    (uses_kernel_ ? of_block : of_block.add_(found[1].narrow(3, 1, 1))).exp_();
    output.mul_(of_earlier).addcmul_(found[0], of_block);
    sums.mul_(of_earlier).add_(of_block);
    largest.copy_(joint);
  }

  AttentionCall call_;
  LayerPeers& peers_;
  int64_t length_;
  at::ScalarType dtype_;
  at::ScalarType wide_;  // in which blocks are computed and added
  std::vector<TokenRun> own_;
  at::Tensor highest_mask_;  // of each query, if the mask is additive
  bool uses_kernel_ = false;
  at::Tensor to_self_;
};

const InternalOperator kRingAttentionOperator(
    "millrace::ring_attention(Tensor query, Tensor key, Tensor value, Tensor? mask, "
    "Tensor? live_queries, bool is_causal, float? scale, str softmax, float dropout_p, "
    "int batch_dim, int? site, Tensor? random_key, int part, int parts) -> (Tensor, Tensor)",
    [](const KernelCall& call) { return RingAttention(call).forward(); });

const InternalOperator kRingAttentionBackwardOperator(
    "millrace::ring_attention_backward(Tensor query, Tensor key, Tensor value, Tensor? mask, "
    "Tensor? live_queries, bool is_causal, float? scale, str softmax, float dropout_p, "
    "int batch_dim, int? site, Tensor? random_key, int part, int parts, Tensor gradient, "
    "Tensor output, Tensor log_sums, bool needs_score_gradient) "
    "-> (Tensor, Tensor, Tensor, Tensor)",
    [](const KernelCall& call) { return RingAttention(call).backward(); });

}  // namespace
}  // namespace millrace::internal
