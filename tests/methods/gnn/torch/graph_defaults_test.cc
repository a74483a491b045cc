#include <gtest/gtest.h>

#include <filesystem>
#include <string>

#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/methods/gnn/block.h"
#include "tests/runtime/train/listed_defaults.h"

namespace millrace {
namespace {

TEST(ListedGraphDefaults, OfModels) {
  const gnn::Adjacency edge{{0, 1, 2}, {1, 0}};
  const gnn::Blocks blocks = {std::make_shared<gnn::Block>(gnn::Block{{0, 1}, {1, 1}, edge, edge})};
  for (const ModelEntry& entry : models()) {
    if (entry.text.ends_with("node classification")) {
      expect_listed_model_defaults(entry, "data.name = 'communities'", blocks);
    }
  }
}

TEST(ListedGraphDefaults, OfGeneratedData) { expect_listed_data_defaults("communities"); }

TEST(ListedGraphDefaults, OfDataFromFiles) {
  std::string nodes;
  std::string edges;
  for (int i = 0; i < 40; ++i) {
    nodes += std::to_string(i) + " 1 1 " + std::to_string(i % 2) + "\n";
    edges += std::to_string(i) + " " + std::to_string((i + 1) % 40) + "\n";
  }
  const ScratchFolder folder;
  std::filesystem::create_directory(folder.file("graph"));
  write_file_atomically(folder.file("graph/ring.content"), nodes);
  write_file_atomically(folder.file("graph/ring.cites"), edges);
  expect_listed_data_defaults("graph", folder.file("graph"));
}

TEST(ListedGraphDefaults, OfWordNet) {
  if (!std::filesystem::exists("/usr/share/wordnet")) {
    GTEST_SKIP() << "wordnet-base is not installed";
  }
  expect_listed_data_defaults("wordnet");
}

}  // namespace

}  // namespace millrace
