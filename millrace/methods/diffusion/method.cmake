set(VECTORIZE torch/diffusion.cc torch/noised_images.cc)
