set(VECTORIZE torch/lif.cc torch/time_steps.cc)
