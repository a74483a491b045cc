// Compares the defaults that a registry lists with those that its factory uses.
#pragma once

#include <gtest/gtest.h>

#include <any>
#include <memory>
#include <string>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/model/stage.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

// The configuration `toml`, with those of `options` added to `table` that it leaves unset.
inline RunConfig with_listed_options(const std::string& toml, const std::string& table = "",
                                     const std::string& options = "") {
  Document document = parse_toml(toml, "run.toml");
  const std::string prefix = table + ".";
  for (const std::string& option : split(options, ' ')) {
    if (!option.empty() && document.root.find(table)->find(split(option, '=')[0]) == nullptr) {
      apply_setting(document, prefix + option + (option.ends_with('=') ? "''" : ""));
    }
  }
  return checked_document(document, WorkloadSource::kCaller);
}

inline Batch two_samples_of(const Dataset& data) {
  const std::vector<int64_t> indices = {0, 1};
  return data.get(indices.data(), 2, at::kFloat);
}

// Of a training pass on two samples.
inline at::Tensor first_gradient_of(const RunConfig& config, const std::any& method_data) {
  const Workload workload = load_workload(config);
  const Stage stage(workload.model, 0, static_cast<int>(workload.model.layers.size()));
  at::Tensor weights = stage.new_flat();
  stage.initialize(weights, 1);
  weights.add_(1e-3);  // layers that start at zero would hide the others
  const Batch batch = two_samples_of(*workload.data.train);
  Tensors inputs(stage.inputs().size());
  stage.set_data(batch, inputs);
  const Tensors buffers = stage.new_buffers();
  Stash stash;
  LossSums sums;
  stage.forward({.buffers = buffers, .method_data = method_data}, inputs, stage.views(weights),
                batch.target, stash, sums);
  at::Tensor gradient = stage.new_flat();
  stage.backward(stash, stage.views(weights), {}, stage.views(gradient));
  return gradient;
}

inline void expect_listed_model_defaults(const ModelEntry& entry, const std::string& keys,
                                         const std::any& method_data = {}) {
  const std::string toml = "model.name = '" + entry.name + "'\n" + keys;
  const at::Tensor gradient = first_gradient_of(with_listed_options(toml), method_data);
  EXPECT_TRUE(gradient.any().item<bool>()) << entry.name;
  const RunConfig stated = with_listed_options(toml, "model", entry.options);
  EXPECT_TRUE(gradient.equal(first_gradient_of(stated, method_data))) << entry.name;
}

inline void expect_listed_data_defaults(const std::string& name, const std::string& path = "") {
  SCOPED_TRACE(name);
  const std::string toml =
      "data.name = '" + name + "'\n" + (path.empty() ? "" : "data.path = '" + path + "'");
  const DataSplits unset = make_data(with_listed_options(toml));
  const DataSplits stated =
      make_data(with_listed_options(toml, "data", find_dataset(name).options));
  EXPECT_EQ(stated.train->size(), unset.train->size());
  EXPECT_EQ(stated.test->size(), unset.test->size());
  EXPECT_EQ(stated.train->num_classes(), unset.train->num_classes());
  EXPECT_EQ(stated.train->fingerprint(), unset.train->fingerprint());
  EXPECT_EQ(stated.train->in_epoch(1, 0) == nullptr, unset.train->in_epoch(1, 0) == nullptr);
  EXPECT_TRUE(two_samples_of(*stated.train).input.equal(two_samples_of(*unset.train).input));
  if (const Preprocessor* preprocessor = unset.train->preprocessor()) {
    EXPECT_EQ(to_json(stated.train->preprocessor()->describe()), to_json(preprocessor->describe()));
  }
}

}  // namespace millrace
