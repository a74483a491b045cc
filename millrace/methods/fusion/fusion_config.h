// The table [train.fusion].
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace millrace {

struct TrainConfig;

struct FusionConfig {
  std::vector<std::string> layers{};  // each a layer's name, or "first..last"
  int64_t wavefront_steps = 6;        // 0: no wavefront
};

FusionConfig fusion_config(const TrainConfig& train);

}  // namespace millrace
