set(VECTORIZE torch/balanced_feed.cc torch/captioned_images.cc torch/packed.cc)
