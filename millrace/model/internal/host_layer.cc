#include "millrace/model/internal/host_layer.h"

#include <ATen/ops/zeros.h>

#include <memory>

#include "millrace/model/device.h"
#include "millrace/model/forwarding_layer.h"

namespace millrace::internal {
namespace {

Tensors all_on(at::Device device, at::TensorList tensors) {
  Tensors moved;
  for (const at::Tensor& tensor : tensors) {
    moved.push_back(on_device(tensor, device));
  }
  return moved;
}

void copy_back(at::TensorList copies, at::TensorList originals) {
  for (std::size_t i = 0; i < copies.size(); ++i) {
    originals[i].copy_(copies[i]);
  }
}

LayerContext host_context(LayerContext context, at::TensorList buffers = {},
                          at::TensorList accumulators = {}) {
  context.buffers = buffers;
  context.accumulators = accumulators;
  context.store = nullptr;
  return context;
}

class HostLayer final : public ForwardingLayer {
 public:
  HostLayer(const Layer& layer, at::Device device) : ForwardingLayer(layer), device_(device) {}

  bool runs_on_devices() const override { return true; }
  bool reads_on_host(std::size_t /*input*/) const override { return true; }

  void commit(at::TensorList accumulators, at::TensorList buffers) const override {
    const Tensors host_accumulators = all_on(at::kCPU, accumulators);
    const Tensors host_buffers = all_on(at::kCPU, buffers);
    inner().commit(host_accumulators, host_buffers);
    copy_back(host_accumulators, accumulators);
    copy_back(host_buffers, buffers);
  }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const Tensors host_accumulators = all_on(at::kCPU, context.accumulators);
    const Tensors host_buffers = all_on(at::kCPU, context.buffers);
    const Tensors made =
        inner().forward_all(host_context(context, host_buffers, host_accumulators),
                            all_on(at::kCPU, inputs), all_on(at::kCPU, weights), saved);
    if (context.training) {
      copy_back(host_accumulators, context.accumulators);
      copy_back(host_buffers, context.buffers);
    }
    return all_on(device_, made);
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    return all_on(
        device_, inner().backward_input_all(host_context(context), saved, all_on(at::kCPU, weights),
                                            all_on(at::kCPU, grads), need_input_gradient, kept));
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    Tensors gradients;
    for (const at::Tensor& sum : sums) {
      gradients.push_back(at::zeros(sum.sizes(), sum.scalar_type()));
    }
    inner().backward_weight(host_context(context), kept, gradients);
    for (std::size_t p = 0; p < sums.size(); ++p) {
      sums[p].add_(on_device(gradients[p], device_));
    }
  }

 private:
  at::Device device_;
};

}  // namespace

LayerPtr host_layer(const Layer& layer, at::Device device) {
  return std::make_unique<HostLayer>(layer, device);
}

}  // namespace millrace::internal
