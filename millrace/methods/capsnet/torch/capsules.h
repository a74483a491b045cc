// Capsule layers and their loss: Sabour, Frosst and Hinton, "Dynamic Routing Between Capsules",
// NeurIPS 2017. A capsule is a vector in a tensor's last dimension.
#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "millrace/model/layer.h"
#include "millrace/model/loss.h"

namespace millrace {

// Keeps each capsule's direction and maps its length n to n^2 / (1 + n^2). Zero stays zero.
at::Tensor squash_capsules(const at::Tensor& capsules);

struct CapsuleRouting {
  at::Tensor couplings;  // [B, out, in]; sums to 1 over `out`
  at::Tensor totals;     // [B, out, size]; the output capsules before squashing
};
// The last of `iterations` rounds of routing by agreement on predictions [B, out, in, size].
CapsuleRouting route_capsules(const at::Tensor& predictions, int64_t iterations);

// [B, types * size, H, W] -> [B, types * H * W, size]: each `size` consecutive channels at one
// position form a capsule, which is squashed.
LayerPtr primary_capsules(std::string name, int64_t size);

struct CapsuleShape {
  int64_t count;
  int64_t size;
};
// [B, in.count, in.size] -> [B, out.count, in.count, out.size]: what each input capsule predicts
// for each output capsule, by one matrix per pair. Weight [in.count, in.size, out.count *
// out.size]; initial bound 1/sqrt(in.size).
LayerPtr capsule_predictions(std::string name, CapsuleShape in, CapsuleShape out);

// Predictions -> the totals of route_capsules(). The gradient flows through all iterations.
LayerPtr dynamic_routing(std::string name, int64_t iterations);

// [B, count, size] -> [B, count]: the length of each capsule after squashing.
LayerPtr capsule_lengths(std::string name);

// max(0, 0.9 - x)^2 for the target's class plus 0.5 max(0, x - 0.1)^2 for each other class. Output
// [B, C] of capsule lengths, target int64 [B].
std::unique_ptr<Loss> margin_loss();

}  // namespace millrace
