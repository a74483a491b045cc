// Which images of an `image-folder` dataset are for training and which for testing, their order,
// and their class numbers.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace::internal {

struct ImageSample {
  std::string path;  // relative to ImageSets::folder, or absolute
  std::string name;  // see LabeledFile
  int64_t label = 0;
};

struct ImageSets {
  std::string folder;              // absolute
  std::vector<ImageSample> train;  // neither set is empty
  std::vector<ImageSample> test;
  std::vector<std::string> class_names;
  bool by_row = false;  // split = "row": the data as runs with version 1 checkpoints saw it
  std::vector<std::string> notes;
};

// Reads the options `path`, `labels`, `test_labels`, `test_share`, `split`, `file_column`,
// `label_column`, `missing`, `encoding`, `strict` and `numeric_labels`. Decodes no image.
ImageSets find_image_sets(Reader& options, uint64_t seed);

}  // namespace millrace::internal
