#include "millrace/tools/readers/internal/image_sets.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <filesystem>
#include <map>
#include <optional>
#include <set>
#include <span>
#include <tuple>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/folded_name.h"
#include "millrace/base/random.h"
#include "millrace/base/text.h"
#include "millrace/tools/readers/internal/class_folders.h"
#include "millrace/tools/readers/internal/data_path.h"
#include "millrace/tools/readers/internal/image_overlap.h"
#include "millrace/tools/readers/internal/label_table.h"
#include "millrace/tools/readers/internal/row_split.h"
#include "millrace/tools/table/options.h"

namespace millrace::internal {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kMaxNumericClasses = 100000;
constexpr uint64_t kMaxLabelTableBytes = uint64_t{1} << 30;
constexpr const char* kDefaultTable = "labels.csv";
// As folded_name gives them, in order of preference.
constexpr auto kTrainFolders = std::to_array<std::string_view>({"train", "training"});
constexpr auto kTestFolders =
    std::to_array<std::string_view>({"val", "valid", "validation", "test", "testing"});

// Pandas writes whole numbers as "3.0" in a column that has had a missing value.
std::optional<int64_t> class_number(std::string_view label, bool allows_point) {
  int64_t number = 0;
  const auto [stop, error] = std::from_chars(label.data(), label.data() + label.size(), number);
  const std::string_view rest = label.substr(static_cast<std::size_t>(stop - label.data()));
  const bool whole = rest.empty() || (allows_point && rest.starts_with(".0") &&
                                      rest.find_first_not_of('0', 1) == std::string_view::npos);
  return error == std::errc() && whole && number >= 0 && number < kMaxNumericClasses
             ? std::optional(number)
             : std::nullopt;
}

// Each name has a random number of its own, so no other file has a say in its set. The exception
// is a folder so small that a set would be empty: it gets the name that is nearest to it.
std::vector<bool> test_names(const std::vector<ImageSample>& samples, double share, uint64_t seed) {
  const RandomKey key = RandomKey(seed).with("image-folder").with("split");
  std::vector<double> draws;
  for (const ImageSample& sample : samples) {
    draws.push_back(key.with(sample.name).uniform(0));
  }
  const auto [lowest, highest] = std::ranges::minmax(draws);
  if (lowest == highest) {  // every class folder holds one file of the same name
    return test_rows(std::ssize(samples), share, seed);
  }
  std::vector<bool> is_test;
  for (const double draw : draws) {
    is_test.push_back(draw == lowest || (draw < share && draw != highest));
  }
  return is_test;
}

class ImageSetFinder {
 public:
  explicit ImageSetFinder(Reader& options)
      : options_(options),
        labels_(options.text("labels", "")),
        test_labels_(options.text("test_labels", "")),
        share_(options.quantity("test_share", 0.2)),
        numeric_(options.boolean("numeric_labels", true)) {
    const std::string path = options.text("path", "");
    const std::string order = options.text("split", "name");
    sets_.folder = absolute_data_path(path);
    sets_.by_row = order == "row";
    table_options_ = {sets_.folder,
                      [folder = fs::path(sets_.folder)](const std::string& file) {
                        std::error_code ignored;
                        return fs::is_regular_file(folder / file, ignored);
                      },
                      table::read_column_key(options, "file_column"),
                      table::read_column_key(options, "label_column"),
                      table::read_missing_markers(options),
                      table::read_text_encoding(options),
                      options.boolean("strict", true),
                      numeric_};
    if (path.empty() || !is_folder("")) {
      throw options.error(
          "path", fmt::format("image-folder: expected the folder of the images, found {}",
                              path.empty() ? "no path" : "no such folder: " + sets_.folder));
    }
    if (share_ <= 0 || share_ >= 1) {
      throw options.error("test_share", "expected a fraction between 0 and 1, such as 0.2");
    }
    if (order != "name" && order != "row") {
      throw options.error("split",
                          fmt::format("expected \"name\" or \"row\", found {}", in_quotes(order)));
    }
  }

  ImageSets find(uint64_t seed) && {
    if (labels_.empty()) {
      detect_layout();
    }
    if (is_folder(labels_) && subfolders(at(labels_)).size() < 2) {
      throw options_.error(
          "path", fmt::format("expected a file {} or at least two folders, one per class, in {}; "
                              "set data.labels to read a CSV file of another name",
                              kDefaultTable, at(labels_).string()));
    }
    std::vector<LabeledFile> train = list("labels", labels_);
    std::vector<LabeledFile> test;
    if (!test_labels_.empty()) {
      test = list("test_labels", test_labels_);
    }
    number_classes();
    sets_.train = samples_of(std::move(train));
    sets_.test = samples_of(std::move(test));
    if (sets_.test.empty()) {
      split_off_test_set(seed);
    }
    if (std::optional<std::string> warning = overlap_warning(sets_)) {
      sets_.notes.push_back(std::move(*warning));
    }
    return std::move(sets_);
  }

 private:
  fs::path at(const std::string& name) const {
    return name.empty() ? fs::path(sets_.folder) : fs::path(sets_.folder) / name;
  }

  bool is_folder(const std::string& name) const {
    std::error_code ignored;
    return fs::is_directory(at(name), ignored);
  }

  // The first of `names` that is among `folders` and has class folders; empty if there is none.
  std::string set_folder(const std::vector<std::string>& folders,
                         std::span<const std::string_view> names) const {
    for (const std::string_view name : names) {
      for (const std::string& folder : folders) {
        if (folded_name(folder) == name && !subfolders(at(folder)).empty()) {
          return folder;
        }
      }
    }
    return "";
  }

  // labels.csv; else train/CLASS, with val/CLASS or test/CLASS; else the class folders themselves.
  void detect_layout() {
    std::error_code ignored;
    if (fs::exists(fs::symlink_status(at(kDefaultTable), ignored))) {
      labels_ = kDefaultTable;
      return;
    }
    const std::vector<std::string> folders = subfolders(sets_.folder);
    if (folders.size() < 2 && set_folder(folders, kTrainFolders).empty()) {
      for (const char* name : {"labels.csv.gz", "labels.tsv", "labels.txt"}) {
        if (table_options_.is_file(name)) {
          labels_ = name;
          return;
        }
      }
    }
    const auto is_test_folder = [](const std::string& name) {
      return std::ranges::find(kTestFolders, folded_name(name)) != kTestFolders.end();
    };
    // Otherwise `train` is a class, as among vehicles.
    const bool has_sets = folders.size() == 1 || std::ranges::any_of(folders, is_test_folder);
    labels_ = has_sets ? set_folder(folders, kTrainFolders) : "";
    if (labels_.empty()) {
      return;
    }
    if (test_labels_.empty()) {
      test_labels_ = set_folder(folders, kTestFolders);
    }
    sets_.notes.push_back(
        fmt::format("the class folders are in {}, and the test set is {}", in_quotes(labels_),
                    test_labels_.empty() ? "split off from them" : in_quotes(test_labels_)));
  }

  // `source` is a CSV file or a folder of class folders.
  std::vector<LabeledFile> list(const char* key, const std::string& source) {
    std::vector<LabeledFile> files =
        is_folder(source) ? list_folders(key, source) : list_table(source);
    for (const LabeledFile& file : files) {
      classes_.emplace(file.label, 0);
    }
    return files;
  }

  std::vector<LabeledFile> list_folders(const char* key, const std::string& source) {
    numeric_ = false;
    for (const std::string& name : subfolders(at(source))) {
      classes_.emplace(name, 0);
    }
    std::vector<LabeledFile> files =
        list_class_folders(sets_.folder, source, table_options_.strict, sets_.notes);
    if (files.empty()) {
      throw options_.error(source.empty() ? "path" : key,
                           fmt::format("expected PNG or JPEG images in a folder per class in {}, "
                                       "found none",
                                       at(source).string()));
    }
    return files;
  }

  std::vector<LabeledFile> list_table(const std::string& source) {
    const std::string file = at(source).string();
    if (sets_.by_row) {
      std::vector<LabeledFile> rows =
          parse_version_1_labels(read_file(file, kMaxLabelTableBytes), table_options_);
      if (!rows.empty()) {
        return rows;
      }
    }
    LabelTable table = read_label_table({file}, table_options_);
    sets_.notes.insert(sets_.notes.end(), table.notes.begin(), table.notes.end());
    return std::move(table.rows);
  }

  void number_classes() {
    const auto number = [this](const auto& entry) {
      return class_number(entry.first, !sets_.by_row);
    };
    if (!numeric_ || !std::ranges::all_of(
                         classes_, [&](const auto& entry) { return number(entry).has_value(); })) {
      for (auto& [label, index] : classes_) {
        index = std::ssize(sets_.class_names);
        sets_.class_names.push_back(label);
      }
      return;
    }
    std::set<int64_t> used;
    for (auto& entry : classes_) {
      entry.second = *number(entry);
      used.insert(entry.second);
    }
    for (int64_t index = 0; index <= *used.rbegin(); ++index) {
      sets_.class_names.push_back(std::to_string(index));
    }
    if (used.size() < sets_.class_names.size()) {
      sets_.notes.push_back(fmt::format(
          "the labels are taken as class numbers 0 to {}; set data.numeric_labels = false to get "
          "only the {} that occur",
          *used.rbegin(), format_count(std::ssize(used))));
    }
  }

  std::vector<ImageSample> samples_of(std::vector<LabeledFile> files) const {
    std::vector<ImageSample> samples;
    samples.reserve(files.size());
    for (LabeledFile& file : files) {
      samples.push_back({std::move(file.path), std::move(file.name), classes_.at(file.label)});
    }
    if (!sets_.by_row) {
      std::ranges::sort(samples, {},
                        [](const ImageSample& s) { return std::tie(s.name, s.label); });
    }
    return samples;
  }

  void split_off_test_set(uint64_t seed) {
    std::vector<ImageSample> all = std::exchange(sets_.train, {});
    if (all.size() < 2) {
      throw Error(ErrorCode::kBadFile,
                  "expected at least two images, one to train on and one to test, found one; add "
                  "images, or set data.test_labels")
          .in_file(at(labels_).string());
    }
    const std::vector<bool> is_test =
        sets_.by_row ? test_rows(std::ssize(all), share_, seed) : test_names(all, share_, seed);
    for (std::size_t i = 0; i < all.size(); ++i) {
      (is_test[i] ? sets_.test : sets_.train).push_back(std::move(all[i]));
    }
  }

  Reader& options_;
  std::string labels_;
  std::string test_labels_;
  double share_;
  bool numeric_;
  LabelTableOptions table_options_;
  std::map<std::string, int64_t> classes_;  // by label
  ImageSets sets_;
};

}  // namespace

ImageSets find_image_sets(Reader& options, uint64_t seed) {
  return ImageSetFinder(options).find(seed);
}

}  // namespace millrace::internal
