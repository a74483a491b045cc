set(VECTORIZE torch/capsules.cc torch/capsule_decoder.cc torch/margin_loss.cc)
