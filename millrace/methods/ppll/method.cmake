set(VECTORIZE torch/local_head.cc)
