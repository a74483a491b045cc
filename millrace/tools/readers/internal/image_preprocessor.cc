#include "millrace/tools/readers/internal/image_preprocessor.h"

#include <ATen/ops/empty.h>

#include "millrace/tools/readers/internal/data_path.h"

namespace millrace {
namespace internal {

Value ImagePreprocessor::describe() const {
  Value description = loader_.describe();
  normalization_.describe(description);
  return description;
}

InputSamples ImagePreprocessor::read(const std::string& file) const {
  const at::Tensor sample = empty_batch(1, at::kDouble);
  read_into(absolute_data_path(file), sample, 0);
  return {sample};
}

at::Tensor ImagePreprocessor::empty_batch(int64_t count, at::ScalarType dtype) const {
  const std::vector<int64_t>& shape = loader_.shape();
  return at::empty({count, shape[0], shape[1], shape[2]}, dtype);
}

void ImagePreprocessor::read_into(const std::string& path, const at::Tensor& batch,
                                  int64_t index) const {
  const at::Tensor pixels = loader_.load(path);
  normalization_.apply(pixels.data_ptr<uint8_t>(), batch, index);
}

}  // namespace internal

std::unique_ptr<Preprocessor> restore_images(Reader& description) {
  const internal::ImageLoader loader = internal::ImageLoader::restore(description);
  const internal::PixelNormalization normalization(description, loader.shape()[0], 0, 1);
  description.finish();
  return std::make_unique<internal::ImagePreprocessor>(loader, normalization);
}

}  // namespace millrace
