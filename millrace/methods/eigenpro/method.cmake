set(VECTORIZE torch/kernel_layer.cc torch/one_hot_loss.cc torch/radial_kernel.cc)
