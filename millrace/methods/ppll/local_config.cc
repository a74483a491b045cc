#include "millrace/methods/ppll/local_config.h"

#include <fmt/format.h>

#include "millrace/base/counted.h"
#include "millrace/base/value_list.h"
#include "millrace/core/limits.h"

namespace millrace {

LocalConfig local_config_from(Reader reader) {
  constexpr int64_t kLargestPool = 1024;
  constexpr int64_t kMostClasses = 1'000'000;
  LocalConfig config;
  if (reader.raw("after") != nullptr) {
    config.after = reader.texts("after");
    if (config.after.empty() || std::ssize(config.after) >= kLayerLimit) {
      throw reader.error("after", fmt::format("expected 1 to {} layer names, found {}",
                                              kLayerLimit - 1, config.after.size()));
    }
    config.blocks = static_cast<int>(config.after.size()) + 1;
  }
  const int64_t blocks = bounded_count(reader, "blocks", 2, kLayerLimit, config.blocks);
  if (!config.after.empty() && blocks != config.blocks) {
    throw reader.error("blocks", fmt::format("`after` makes {}, found {}; remove one of the "
                                             "two keys",
                                             counted(config.blocks, "block"), blocks));
  }
  config.blocks = static_cast<int>(blocks);
  config.pool = bounded_count(reader, "pool", 1, kLargestPool, config.pool);
  if (reader.raw("classes") != nullptr) {
    config.classes = bounded_count(reader, "classes", 2, kMostClasses);
  }
  if (reader.raw("queue_depth") != nullptr) {
    config.queue_depth =
        static_cast<int>(bounded_count(reader, "queue_depth", 1, kQueueDepthLimit));
  }
  reader.finish();
  return config;
}

Value to_value(const LocalConfig& config) {
  Value table = Value::map();
  if (config.after.empty()) {
    table.set("blocks", Value::of(config.blocks));
  } else {
    table.set("after", value_list(config.after));
  }
  table.set("pool", Value::of(config.pool));
  set_if_given(table, "classes", config.classes);
  set_if_given(table, "queue_depth", config.queue_depth);
  return table;
}

std::optional<LocalConfig> local_config_of(const TrainConfig& train) {
  const Value* table = train.method_options.find("local");
  if (table == nullptr) {
    return std::nullopt;
  }
  const Document document{"train.local", *table};
  return local_config_from(Reader(document));
}

void set_local_config(TrainConfig& train, const LocalConfig& config) {
  train.method_options.set("local", to_value(config));
}

int queue_depth_of(const Plan& plan) {
  const Value* depth = plan.method_options.find("queue_depth");
  return depth == nullptr ? kDefaultQueueDepth : static_cast<int>(depth->integer);
}

void set_queue_depth(Plan& plan, int depth) {
  plan.method_options.set("queue_depth", Value::of(depth));
}

void read_queue_depth(Reader& root, Plan& plan) {
  if (root.raw("queue_depth") != nullptr) {
    set_queue_depth(plan,
                    static_cast<int>(bounded_count(root, "queue_depth", 1, kQueueDepthLimit)));
  }
}

}  // namespace millrace
