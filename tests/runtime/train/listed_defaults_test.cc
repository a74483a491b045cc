// The defaults that builtin.def lists for models and datasets, and so docs/keys.md, are those that
// their factories use.
#include "tests/runtime/train/listed_defaults.h"

#include <gtest/gtest.h>
#include <png.h>

#include <filesystem>
#include <map>
#include <numeric>

#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {
namespace {

void expect_defaults_on_fitting_data(const ModelEntry& entry, const std::string& more_keys = "") {
  std::string data = "name = 'synthetic', samples = 64";
  if (entry.text.find("sequences of tokens") != std::string::npos) {
    data = "name = 'text', path = 'CMakeLists.txt', length = 8";
  } else if (entry.name == "vlm") {
    data = "name = 'captioned-images', images = 'synthetic'";
  }
  expect_listed_model_defaults(entry, "data = {" + data + "}\n" + more_keys);
}

void write_grey_ramp(const std::string& path, unsigned char first) {
  png_image image{};
  image.version = PNG_IMAGE_VERSION;
  image.width = image.height = 28;
  image.format = PNG_FORMAT_GRAY;
  std::vector<unsigned char> pixels(image.width * image.height);
  std::iota(pixels.begin(), pixels.end(), first);
  ASSERT_NE(png_image_write_to_file(&image, path.c_str(), 0, pixels.data(), 0, nullptr), 0);
}

TEST(ListedDefaults, OfModels) {
  for (const ModelEntry& entry : models()) {
    if (!entry.text.ends_with("node classification")) {  // their method tests those
      expect_defaults_on_fitting_data(entry);
    }
  }
  expect_defaults_on_fitting_data(find_model("lenet"), "model.loss = 'focal'");
}

TEST(ListedDefaults, FocalGammaMayBeAFraction) {
  expect_defaults_on_fitting_data(find_model("lenet"),
                                  "model.loss = 'focal'\nmodel.focal_gamma = 0.5");
}

TEST(ListedDefaults, OfGeneratedData) { expect_listed_data_defaults("synthetic"); }

TEST(ListedDefaults, OfDataFromFiles) {
  const ScratchFolder folder;
  std::map<std::string, std::string> files = {{"labels.csv", "file,label\n"},
                                              {"table.csv", "x,label\n"}};
  for (int64_t i = 0; i < 40; ++i) {
    const std::string id = std::to_string(i);
    const char* label = i % 2 == 0 ? "0\n" : "1\n";
    write_grey_ramp(folder.file(id + ".png"), static_cast<unsigned char>(i));
    files["labels.csv"] += id + ".png," + label;
    files["table.csv"] += id + ".5," + label;
  }
  for (const auto& [name, content] : files) {
    write_file_atomically(folder.file(name), content);
  }
  expect_listed_data_defaults("image-folder", folder.file(""));
  expect_listed_data_defaults("csv", folder.file("table.csv"));
}

TEST(ListedDefaults, OfDebiansData) {
  if (!std::filesystem::exists("/usr/share/datasets/fashion-mnist")) {
    GTEST_SKIP() << "dataset-fashion-mnist is not installed";
  }
  for (const char* name : {"fashion-mnist", "text"}) {
    expect_listed_data_defaults(name);
  }
}

}  // namespace
}  // namespace millrace
