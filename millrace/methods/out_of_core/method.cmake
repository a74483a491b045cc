set(VECTORIZE torch/matrix_product.cc)
