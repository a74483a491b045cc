// Layers for padded batches of variable-length samples. They pack the real positions of all samples
// into the rows of one tensor, so that the layers between them compute on no padding. linear(),
// layer_norm(), gelu() and add() work on such rows as they are.
//
// The model's inputs are tokens, int64 [B, T], and images [B, most, C, H, W]. The k-th kImageToken
// of a sample stands for its k-th image.
#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "millrace/model/layer.h"
#include "millrace/model/loss.h"

namespace millrace {

inline constexpr int64_t kPaddingToken = -1;  // among targets: a position without a loss
inline constexpr int64_t kImageToken = -2;

// Takes the model's inputs. Output [images, patches, C x patch x patch]: the images that the tokens
// refer to, cut into squares. A remainder at the border is dropped.
LayerPtr image_patches(std::string name, int64_t patch);
// Self-attention among all patches of an image: [images, patches, 3 width] -> [..., width].
LayerPtr patch_attention(std::string name, int64_t width, int64_t heads);
// [images, patches, width] -> [images, width].
LayerPtr patch_mean(std::string name);

// The next three take one layer's output and then the model's inputs.

// [images, width] -> [positions, width]: an image's row or a token's embedding, plus the embedding
// of its position among the sample's real ones. Parameters tokens [vocabulary, width] and positions
// [length, width], uniform with `deviation`.
LayerPtr packed_embedding(std::string name, int64_t vocabulary, int64_t length, int64_t width,
                          double deviation);
// Causal self-attention within each sample: [positions, 3 width] -> [positions, width].
LayerPtr packed_attention(std::string name, int64_t width, int64_t heads);
// [positions, width] -> [B, T, width], with zeros at the padding.
LayerPtr unpack_positions(std::string name);

// Output [B, T, classes], target [B, T]. A sample's loss is the mean over the positions that have a
// target.
std::unique_ptr<Loss> masked_cross_entropy();

}  // namespace millrace
