#include "millrace/runtime/train/state/earlier_defaults.h"

#include <fmt/format.h>

#include <string>
#include <tuple>

#include "millrace/base/error.h"
#include "millrace/planning/collective/top_k.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/state/identity.h"

namespace millrace {
namespace {

constexpr const char* kBoundaryRatioKey = "parallel.boundary_ratio";
constexpr int64_t kEarlierTopKRatio = 100;

bool records_value(const RunIdentity& identity, const std::string& key, const std::string& value) {
  const auto found = identity.values.find(key);
  return found != identity.values.end() && found->second == value;
}

bool records_earlier_ratio(const RunIdentity& identity) {
  return records_value(identity, kBoundaryRatioKey, std::to_string(kEarlierTopKRatio));
}

// Every dataset that reads a user's files now records data.strict.
bool predates_strict_reading(const CheckpointManifest& checkpoint) {
  return !checkpoint.identity.values.contains("data.strict");
}

}  // namespace

void inherit_data_options(const CheckpointManifest& checkpoint, RunConfig& config) {
  const bool version_1 = checkpoint.version == 1;
  const bool undescribed = !checkpoint.identity.values.contains(kPreprocessingKey);
  const bool lenient = predates_strict_reading(checkpoint);
  for (const auto& [dataset, key, value, was_default] :
       {std::tuple("image-folder", "split", Value::of("row"), version_1),
        std::tuple("fashion-mnist", "classes", Value::of(10), version_1),
        std::tuple("image-folder", "missing", Value::list(), undescribed),
        std::tuple("graph", "detect", Value::of(false), undescribed),
        std::tuple("csv", "detect", Value::of(false), undescribed),
        std::tuple("csv", "header", Value::of(true), undescribed),
        std::tuple("captioned-images", "strict", Value::of(false), lenient),
        std::tuple("csv", "strict", Value::of(false), lenient),
        std::tuple("graph", "strict", Value::of(false), lenient),
        std::tuple("image-folder", "strict", Value::of(false), lenient),
        std::tuple("tensors", "strict", Value::of(false), lenient),
        std::tuple("text", "strict", Value::of(false), lenient)}) {
    const bool had_it =
        was_default ||
        records_value(checkpoint.identity, fmt::format("data.{}", key), setting_text(value));
    if (had_it && config.data.name == dataset && config.data.options.find(key) == nullptr) {
      config.data.options.set(key, value);
    }
  }
}

void load_in_stored_encoding(const CheckpointManifest& checkpoint, RunConfig& config,
                             const std::function<void()>& load) {
  try {
    load();
  } catch (const Error& error) {
    if (error.key() != "data.encoding" || !predates_strict_reading(checkpoint) ||
        config.data.options.find("encoding") != nullptr) {
      throw;
    }
    for (const char* encoding : {"windows-1252", "utf-16le", "utf-16be"}) {
      config.data.options.set("encoding", Value::of(encoding));
      try {
        load();
        return;
      } catch (const Error& other) {
        if (other.code() != ErrorCode::kBadFile) {
          throw;
        }
      }
    }
    throw;
  }
}

void set_codec_defaults(const CheckpointManifest* checkpoint, ParallelConfig& config) {
  if (config.boundary_ratio || !config.boundary_codec.ends_with("top-k")) {
    return;
  }
  const bool inherits =
      checkpoint != nullptr &&
      records_value(checkpoint->identity, "parallel.boundary_codec", config.boundary_codec) &&
      (!checkpoint->identity.values.contains(kBoundaryRatioKey) ||
       records_earlier_ratio(checkpoint->identity));
  config.boundary_ratio = inherits ? kEarlierTopKRatio : kDefaultTopKRatio;
}

void omit_inherited_defaults(const CheckpointManifest& checkpoint, RunIdentity& identity) {
  if (!checkpoint.identity.values.contains(kBoundaryRatioKey) && records_earlier_ratio(identity)) {
    identity.values.erase(kBoundaryRatioKey);
  }
  if (predates_strict_reading(checkpoint)) {
    for (const char* key :
         {"data.strict", "data.encoding", "data.date_order", "data.label_missing"}) {
      identity.values.erase(key);
    }
  }
}

}  // namespace millrace
