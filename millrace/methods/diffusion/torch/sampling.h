// Samples images from a trained diffusion transformer with Euler steps, on the CPUs of a world's
// ranks (docs/methods/pipefusion.md).
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/model/model.h"

namespace millrace {

// What the queries of some tokens attended to in one block and step.
struct AttentionRecord {
  int64_t block = 0;
  int64_t step = 0;
  RowRange queries{};
  std::vector<int64_t> ages{};  // per token of the image: steps since its key and value were made
};

// Counts are at least 1.
struct SamplingOptions {
  std::string method = "serial";  // "serial", "pipefusion" or "distrifusion"
  int64_t images = 1;             // image i has class i modulo the classes
  int64_t steps = 20;
  int64_t warmup_steps = 1;  // the first steps, which use no stale keys and values
  int patches = 1;           // of "pipefusion"; "distrifusion" has one per rank
  uint64_t seed = 1;
  int threads = 1;        // intra-op threads of each rank
  double timeout_s = 60;  // of waits between processes; those between ranks are the world's
  // Called from the ranks' threads whenever cached keys and values are read. May be empty.
  std::function<void(const AttentionRecord&)> on_attention{};
};

struct SamplingUsage {
  int64_t parameter_bytes = 0;
  int64_t cache_bytes = 0;  // of keys and values
  int64_t sent_bytes = 0;
  int64_t received_bytes = 0;
};

struct SampledImages {
  // [images, channels, height, width], normalized like the training data. Only in process 0.
  at::Tensor images{};
  at::Tensor noise{};   // from which they started
  at::Tensor labels{};  // int64 [images]
  double seconds = 0;   // without reading the weights
  std::vector<SamplingUsage> ranks{};
  std::optional<double> simulated_efficiency{};  // of "pipefusion"
};

// A parameter by its name in checkpoints.
using ParameterReader = std::function<at::Tensor(const std::string& name)>;

// Every process of the world calls this with the same model and options. `read` is called on the
// calling thread, for the parameters of this process's ranks only. Throws Error(kUnsupported) for a
// model without Model::diffusion, and kInvalidArgument if it cannot be divided among the ranks.
SampledImages sample_images(const Model& model, const ParameterReader& read, World& world,
                            const SamplingOptions& options);

}  // namespace millrace
