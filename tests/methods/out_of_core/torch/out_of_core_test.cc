#include <ATen/ops/ones.h>
#include <ATen/ops/zeros.h>
#include <gtest/gtest.h>

#include "millrace/methods/out_of_core/emulated_devices.h"
#include "millrace/model/layers.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

// An arena of one byte makes a pass fail if, and only if, it multiplies out of core.
TEST(OutOfCoreLinear, AllThreePassesRunOnTheDevices) {
  const MatrixProduct too_small = kernels::out_of_core_product({.memory_bytes = 1});
  const LayerContext ordinary;
  const LayerContext tiled = {.product = &too_small};
  const auto expect_on_devices = [&](const auto& pass) {
    EXPECT_EQ(caught([&] { pass(tiled); }).key(), "train.out_of_core.memory_bytes");
  };
  const LayerPtr layer = linear("fc", 5, 3, /*bias=*/true);
  const Tensors weights = {at::ones({3, 5}), at::ones({3})};
  const auto forward = [&](const LayerContext& context) {
    Tensors saved;
    layer->forward(context, Tensors{at::ones({4, 5})}, weights, saved);
    return saved;
  };
  const auto backward_input = [&](const LayerContext& context) {
    Tensors saved = forward(ordinary);
    Tensors kept;
    layer->backward_input(context, saved, weights, at::ones({4, 3}), true, kept);
    return kept;
  };
  expect_on_devices(forward);
  expect_on_devices(backward_input);
  expect_on_devices([&](const LayerContext& context) {
    layer->backward_weight(context, backward_input(ordinary), {at::zeros({3, 5}), at::zeros({3})});
  });
}

}  // namespace
}  // namespace millrace
