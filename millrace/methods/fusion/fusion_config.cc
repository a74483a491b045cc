#include "millrace/methods/fusion/fusion_config.h"

#include <utility>

#include "millrace/base/value_list.h"
#include "millrace/core/constraints.h"
#include "millrace/planning/config/hooks.h"

namespace millrace {
namespace {

FusionConfig parse_fusion_table(Reader table) {
  FusionConfig config;
  if (table.raw("layers") != nullptr) {
    config.layers = table.texts("layers");
  }
  config.wavefront_steps = table.count("wavefront_steps", 0, config.wavefront_steps);
  table.finish();
  return config;
}

void read_fusion_table(Reader& train, TrainConfig& config) {
  if (train.raw("fusion") == nullptr) {
    return;
  }
  const FusionConfig fusion = parse_fusion_table(train.object("fusion"));
  Value& options = config.method_options.set("fusion", Value::map());
  options.set("layers", value_list(fusion.layers));
  options.set("wavefront_steps", Value::of(fusion.wavefront_steps));
}

constexpr Feature kLayerFusion = "layer fusion";

constexpr Constraint kLayerFusionConstraints[] = {
    {kLayerFusion, feature::kMatrixOptimizer, "train.fusion.layers",
     "hidden matrices are recognized by their layers", "use another optimizer, or remove fusion"},
};

Features layer_fusion_features(const RunConfig& config) {
  Features features;
  if (!fusion_config(config.train).layers.empty()) {
    features[kLayerFusion] = "[train.fusion]";
  }
  return features;
}

}  // namespace

FusionConfig fusion_config(const TrainConfig& train) {
  const Value* table = train.method_options.find("fusion");
  if (table == nullptr) {
    return {};
  }
  const Document document{"train.fusion", *table};
  return parse_fusion_table(Reader(document));
}

extern const ConfigHooks layer_fusion_config_hooks = {.read_train = read_fusion_table};
extern const MethodConstraints layer_fusion_constraints = {kLayerFusionConstraints,
                                                           layer_fusion_features};

}  // namespace millrace
