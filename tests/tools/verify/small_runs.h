// Small configurations of the builtin models, for the tests of verify.
#pragma once

#include <fmt/format.h>

#include <numeric>
#include <string>
#include <vector>

#include "millrace/tools/verify/verify.h"

namespace millrace {

// `replicas`: of each stage.
inline RunConfig small_run(const std::string& model, const std::string& schedule,
                           const std::vector<int>& replicas) {
  RunConfig config;
  config.name = "verify";
  config.model.name = model;
  if (model == "gpt" || model == "lstm-lm") {
    config.model.options.set("layers", Value::of(2));
    config.model.options.set("width", Value::of(12));
    config.data.name = "text";
    config.data.options.set("path", Value::of(std::string("tests/tools/verify/text.txt")));
    config.data.options.set("length", Value::of(10));
  } else {
    if (model == "mlp") {
      config.model.options.set("depth", Value::of(4));
    }
    if (model != "lenet") {
      config.model.options.set("width", Value::of(model == "mlp" ? 16 : 2));
    }
    const int side = model == "mlp" ? 6 : 28;
    config.data.name = "synthetic";
    config.data.options.set("samples", Value::of(56));
    config.data.options.set("test_samples", Value::of(8));
    config.data.options.set("height", Value::of(side));
    config.data.options.set("width", Value::of(side));
  }
  config.parallel.workers = std::accumulate(replicas.begin(), replicas.end(), 0);
  config.parallel.stages = static_cast<int>(replicas.size());
  config.parallel.replicas = replicas;
  config.parallel.schedule = schedule;
  config.parallel.microbatches = schedule == "pipedream" ? 1 : 2;
  config.train.batch = 12;
  config.train.momentum = 0.9;
  return config;
}

inline std::string explain(const VerifyResult& result) {
  if (!result.first_difference) {
    return "no difference";
  }
  const Difference& first = *result.first_difference;
  return fmt::format("{} of layer {} in step {}: {:g}", first.what, first.layer, first.step,
                     first.relative);
}

}  // namespace millrace
