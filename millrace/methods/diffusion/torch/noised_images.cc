#include "millrace/methods/diffusion/torch/noised_images.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>
#include <fmt/format.h>

#include <memory>
#include <utility>

namespace millrace {
namespace {

class NoisedImages final : public Dataset {
 public:
  NoisedImages(std::shared_ptr<const Dataset> images, Diffusion diffusion, RandomKey key)
      : images_(std::move(images)), diffusion_(std::move(diffusion)), key_(key) {}

  int64_t size() const override { return images_->size(); }
  TensorSpec input() const override { return diffusion_.input(at::kFloat); }
  TensorSpec target() const override { return diffusion_.target(at::kFloat); }
  int64_t num_classes() const override { return images_->num_classes(); }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    const Batch labelled = images_->get(indices, count, at::kDouble);
    const at::Tensor clean = diffusion_.to_tokens(labelled.input);
    const at::Tensor noise = at::empty_like(clean);
    const at::Tensor times = at::empty({count}, at::kDouble);
    for (int64_t i = 0; i < count; ++i) {
      const RandomKey key = key_.with(static_cast<uint64_t>(indices[i]));
      times.data_ptr<double>()[i] = key.with("time").uniform(0);
      noise.select(0, i).copy_(diffusion_.noise(key));
    }
    const at::Tensor velocity = noise.sub(clean);
    const at::Tensor noisy = clean.add(velocity.mul(times.view({count, 1, 1})));
    return {diffusion_.conditioned(noisy.to(dtype), times, labelled.target), velocity.to(dtype)};
  }

  std::unique_ptr<Dataset> in_epoch(uint64_t seed, int64_t epoch) const override {
    const std::shared_ptr<const Dataset> augmented = images_->in_epoch(seed, epoch);
    const RandomKey key = RandomKey(seed).with("epoch noise").with(static_cast<uint64_t>(epoch));
    return std::make_unique<NoisedImages>(augmented != nullptr ? augmented : images_, diffusion_,
                                          key);
  }

  std::string class_name(int64_t index) const override { return images_->class_name(index); }
  std::string fingerprint() const override { return images_->fingerprint(); }
  PixelRange pixel_range() const override { return images_->pixel_range(); }

 private:
  std::shared_ptr<const Dataset> images_;
  Diffusion diffusion_;
  RandomKey key_;
};

}  // namespace

DataSplits with_noise(DataSplits images, const Diffusion& diffusion, uint64_t seed) {
  const TensorSpec label = images.train->target();
  if (label.dtype != at::kLong || !label.sample_shape.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a diffusion model needs one class per image, but the data has targets "
                            "of {}; give unlabelled images the class 0",
                            to_string(label)))
        .at_key("data");
  }
  images.train = std::make_unique<NoisedImages>(std::move(images.train), diffusion,
                                                RandomKey(seed).with("training noise"));
  if (images.test != nullptr) {
    images.test = std::make_unique<NoisedImages>(std::move(images.test), diffusion,
                                                 RandomKey(seed).with("test noise"));
  }
  return images;
}

}  // namespace millrace
