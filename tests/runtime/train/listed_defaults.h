// Compares the defaults that a registry lists with those that its factory uses.
#pragma once

#include <gtest/gtest.h>

#include <memory>
#include <string>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/methods/gnn/block.h"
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
  Batch batch = data.get(indices.data(), 2, at::kFloat);
  if (data.graph() != nullptr) {
    const gnn::Adjacency edge{{0, 1, 2}, {1, 0}};
    batch.blocks = {std::make_shared<gnn::Block>(gnn::Block{{0, 1}, {1, 1}, edge, edge})};
  }
  return batch;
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
