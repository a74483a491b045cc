// [train.local]: local learning, in which no gradient crosses from one block of layers to the one
// before it (docs/methods/ppll.md).
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/run_config.h"

namespace millrace {

inline constexpr const char* kPpllSchedule = "ppll";
inline constexpr int kDefaultQueueDepth = 2;
inline constexpr int kQueueDepthLimit = 8;

struct LocalConfig {
  int blocks = 2;
  std::vector<std::string> after{};  // the last layer of each block but the last; empty: by FLOPs
  int64_t pool = 4;                  // a head pools images to at most pool x pool
  std::optional<int64_t> classes{};  // required for a converted model, whose output is its loss
  std::optional<int> queue_depth{};  // see queue_depth_of()
  bool operator==(const LocalConfig&) const = default;
};

LocalConfig local_config_from(Reader reader);
Value to_value(const LocalConfig& config);
// Empty: backpropagation through the whole model.
std::optional<LocalConfig> local_config_of(const TrainConfig& train);
void set_local_config(TrainConfig& train, const LocalConfig& config);

// Under schedule ppll: the most minibatches that a stage has sent and the next has not finished.
int queue_depth_of(const Plan& plan);
void set_queue_depth(Plan& plan, int depth);
void read_queue_depth(Reader& root, Plan& plan);

}  // namespace millrace
