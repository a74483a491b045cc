// The reconstruction regularizer of Sabour et al., "Dynamic Routing Between Capsules", NeurIPS
// 2017, section 4.1.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "millrace/methods/capsnet/torch/capsules.h"

namespace millrace {

// A model's last layer. It takes the squashed class capsules [B, count, size] and the images, and
// masks all capsules but one: the target's in training, and otherwise the longest. Linear layers of
// the given `widths` follow, with ReLU between them and a sigmoid last. The last width is an
// image's number of elements.
//
// Its outputs are the capsules' lengths [B, count], the reconstructed images, and their sums of
// squared errors [B]. Datasets standardize their pixels, so each image is first scaled to [0, 1].
LayerPtr capsule_decoder(std::string name, CapsuleShape classes,
                         const std::vector<int64_t>& widths);

// For that layer: the margin loss of the lengths, plus `weight` times the errors.
std::unique_ptr<Loss> margin_and_reconstruction_loss(double weight);

}  // namespace millrace
