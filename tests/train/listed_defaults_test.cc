// The defaults that builtin.def lists for models and datasets, and so docs/keys.md, are those that
// their factories use.
#include <gtest/gtest.h>

#include <filesystem>
#include <map>

#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/base/text.h"
#include "millrace/config/load.h"
#include "millrace/gnn/block.h"
#include "millrace/methods/diffusion/torch/image_grid.h"
#include "millrace/model/stage.h"
#include "millrace/train/workload.h"

namespace millrace {
namespace {

// The configuration `toml`, with those of `options` added to `table` that it leaves unset.
RunConfig with_listed_options(const std::string& toml, const std::string& table = "",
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

Batch two_samples_of(const Dataset& data) {
  const std::vector<int64_t> indices = {0, 1};
  Batch batch = data.get(indices.data(), 2, at::kFloat);
  if (data.graph() != nullptr) {
    const gnn::Adjacency edge{{0, 1, 2}, {1, 0}};
    batch.blocks = {std::make_shared<gnn::Block>(gnn::Block{{0, 1}, {1, 1}, edge, edge})};
  }
  return batch;
}

// Of a training pass on two samples.
at::Tensor first_gradient_of(const RunConfig& config) {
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
  stage.forward({.buffers = buffers, .blocks = batch.blocks}, inputs, stage.views(weights),
                batch.target, stash, sums);
  at::Tensor gradient = stage.new_flat();
  stage.backward(stash, stage.views(weights), {}, stage.views(gradient));
  return gradient;
}

void expect_listed_model_defaults(const ModelEntry& entry, const std::string& more_keys = "") {
  std::string data = "name = 'synthetic', samples = 64";
  if (entry.text.ends_with("node classification")) {
    data = "name = 'communities'";
  } else if (entry.text.find("sequences of tokens") != std::string::npos) {
    data = "name = 'text', path = 'CMakeLists.txt', length = 8";
  } else if (entry.name == "vlm") {
    data = "name = 'captioned-images', images = 'synthetic'";
  }
  const std::string toml = "data = {" + data + "}\nmodel.name = '" + entry.name + "'\n" + more_keys;
  const at::Tensor gradient = first_gradient_of(with_listed_options(toml));
  EXPECT_TRUE(gradient.any().item<bool>()) << entry.name;
  EXPECT_TRUE(gradient.equal(first_gradient_of(with_listed_options(toml, "model", entry.options))))
      << entry.name;
}

void expect_listed_data_defaults(const std::string& name, const std::string& path = "") {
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

TEST(ListedDefaults, OfModels) {
  for (const ModelEntry& entry : models()) {
    expect_listed_model_defaults(entry);
  }
  expect_listed_model_defaults(find_model("lenet"), "model.loss = 'focal'");
}

TEST(ListedDefaults, FocalGammaMayBeAFraction) {
  expect_listed_model_defaults(find_model("lenet"),
                               "model.loss = 'focal'\nmodel.focal_gamma = 0.5");
}

TEST(ListedDefaults, OfGeneratedData) {
  expect_listed_data_defaults("synthetic");
  expect_listed_data_defaults("communities");
}

TEST(ListedDefaults, OfDataFromFiles) {
  const ScratchFolder folder;
  const DataSplits images = make_data(with_listed_options("data.name = 'synthetic'"));
  std::map<std::string, std::string> files = {{"labels.csv", "file,label\n"},
                                              {"table.csv", "x,label\n"}};
  for (int64_t i = 0; i < 40; ++i) {
    const std::string id = std::to_string(i);
    const char* label = i % 2 == 0 ? "0\n" : "1\n";
    files[id + ".png"] = encode_image_grid(images.train->get(&i, 1, at::kFloat).input, {}, 1);
    files["labels.csv"] += id + ".png," + label;
    files["table.csv"] += id + ".5," + label;
    files["graph/ring.content"] += id + " 1 1 " + label;
    files["graph/ring.cites"] += id + " " + std::to_string((i + 1) % 40) + "\n";
  }
  std::filesystem::create_directory(folder.file("graph"));
  for (const auto& [name, content] : files) {
    write_file_atomically(folder.file(name), content);
  }
  expect_listed_data_defaults("image-folder", folder.file(""));
  expect_listed_data_defaults("csv", folder.file("table.csv"));
  expect_listed_data_defaults("graph", folder.file("graph"));
}

TEST(ListedDefaults, OfDebiansData) {
  for (const char* path : {"/usr/share/datasets/fashion-mnist", "/usr/share/wordnet"}) {
    if (!std::filesystem::exists(path)) {
      GTEST_SKIP() << path << " is not installed";
    }
  }
  for (const char* name : {"fashion-mnist", "captioned-images", "text", "wordnet"}) {
    expect_listed_data_defaults(name);
  }
}

}  // namespace
}  // namespace millrace
