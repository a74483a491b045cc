// The dataset of images in a folder: images written by the test, splits, refusals.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdio>
// jpeglib.h uses FILE without including its header.
#include <jpeglib.h>
#include <png.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <set>

#include "millrace/base/text.h"
#include "millrace/data/class_notes.h"
#include "millrace/data/dataset.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

using Pixels = std::vector<unsigned char>;

class ImageFolder : public ::testing::Test {
 protected:
  ImageFolder() { std::filesystem::create_directories(path_ / "sub"); }
  ~ImageFolder() override { std::filesystem::remove_all(path_); }

  void write(const std::string& name, const std::string& text) const {
    std::ofstream(path_ / name, std::ios::binary) << text;
  }

  void write_png(const std::string& name, unsigned width, unsigned height, bool colour,
                 const Pixels& pixels) const {
    std::filesystem::create_directories((path_ / name).parent_path());
    png_image image{};
    image.version = PNG_IMAGE_VERSION;
    image.width = width;
    image.height = height;
    image.format = colour ? PNG_FORMAT_RGB : PNG_FORMAT_GRAY;
    ASSERT_NE(png_image_write_to_file(&image, (path_ / name).c_str(), 0, pixels.data(), 0, nullptr),
              0);
  }

  void write_jpeg(const std::string& name, unsigned width, unsigned height,
                  unsigned char grey) const {
    jpeg_compress_struct info{};
    jpeg_error_mgr errors{};
    info.err = jpeg_std_error(&errors);
    jpeg_create_compress(&info);
    std::FILE* file = std::fopen((path_ / name).c_str(), "wb");
    ASSERT_NE(file, nullptr);
    jpeg_stdio_dest(&info, file);
    info.image_width = width;
    info.image_height = height;
    info.input_components = 1;
    info.in_color_space = JCS_GRAYSCALE;
    jpeg_set_defaults(&info);
    jpeg_set_quality(&info, 100, TRUE);
    jpeg_start_compress(&info, TRUE);
    Pixels row(width, grey);
    for (unsigned y = 0; y < height; ++y) {
      unsigned char* at = row.data();
      jpeg_write_scanlines(&info, &at, 1);
    }
    jpeg_finish_compress(&info);
    jpeg_destroy_compress(&info);
    std::fclose(file);
  }

  // One grey pixel, by which a test knows the image.
  void write_dot(const std::string& name, int value) const {
    write_png(name, 1, 1, false, {static_cast<unsigned char>(value)});
  }

  // Images 0.png, 1.png, ... with their number as the pixel, labelled in turn. Returns the rows.
  std::vector<std::string> write_dots(int count, const std::vector<std::string>& labels) const {
    std::vector<std::string> rows;
    for (int i = 0; i < count; ++i) {
      write_dot(std::to_string(i) + ".png", i);
      rows.push_back(std::to_string(i) + ".png," +
                     labels[static_cast<std::size_t>(i) % labels.size()]);
    }
    write("labels.csv", join(rows, "\n"));
    return rows;
  }

  // `options` beside path, as JSON members.
  DataSplits open(const std::string& options = "", uint64_t seed = 1) const {
    const Document document = parse_json(
        R"({"path": ")" + path_.string() + "\"" + (options.empty() ? "" : ", ") + options + "}",
        "options");
    Reader reader(document);
    DataSplits splits = find_dataset("image-folder").make(reader, seed);
    reader.finish();
    return splits;
  }

  std::string refusal(const std::string& options = "") const {
    try {
      open(options);
    } catch (const Error& error) {
      return error.what();
    }
    return "";
  }

  std::filesystem::path path_ =
      std::filesystem::path(::testing::TempDir()) / ("images-" + std::to_string(getpid()));
};

Batch all_of(const Dataset& data) {
  std::vector<int64_t> indices;
  for (int64_t i = 0; i < data.size(); ++i) {
    indices.push_back(i);
  }
  return data.get(indices.data(), data.size(), at::kFloat);
}

// Pixel and class of each sample, in order.
using Dots = std::vector<std::pair<int64_t, int64_t>>;

Dots dots_of(const Dataset& data) {
  const Batch batch = all_of(data);
  Dots dots;
  for (int64_t i = 0; i < data.size(); ++i) {
    dots.emplace_back(std::lround((batch.input.data_ptr<float>()[i] + 1) * 127.5),
                      batch.target.data_ptr<int64_t>()[i]);
  }
  return dots;
}

TEST_F(ImageFolder, ReadsPngAndJpegByTheirContent) {
  write_png("a.png", 3, 2, false, {0, 51, 102, 153, 204, 255});
  write_jpeg("sub/b.dat", 3, 2, 255);
  write_png("c.png", 3, 2, false, Pixels(6, 255));
  write("labels.csv", "file,label\na.png,1\n\nsub/b.dat , 0\r\n");
  write("test.csv", "c.png,2\n");
  const DataSplits splits = open(R"("test_labels": "test.csv")");
  EXPECT_EQ(splits.train->input(), (TensorSpec{{1, 2, 3}}));
  EXPECT_EQ(splits.train->size(), 2);
  EXPECT_EQ(splits.test->size(), 1);
  EXPECT_EQ(splits.train->num_classes(), 3) << "a class may stand in one file only";
  const Batch batch = all_of(*splits.train);
  for (int64_t i = 0; i < 6; ++i) {
    EXPECT_FLOAT_EQ(batch.input.data_ptr<float>()[i], -1.0F + 0.4F * static_cast<float>(i));
    EXPECT_FLOAT_EQ(batch.input.data_ptr<float>()[6 + i], 1.0F);
  }
  EXPECT_EQ(batch.target.data_ptr<int64_t>()[0], 1);
  EXPECT_EQ(batch.target.data_ptr<int64_t>()[1], 0);
}

TEST_F(ImageFolder, ColourIsThreePlanes) {
  write_png("a.png", 2, 1, true, {255, 0, 51, 0, 255, 204});
  write_png("b.png", 2, 1, true, Pixels(6, 0));
  write("labels.csv", "a.png,cat\nb.png,ant\n");
  write("test.csv", "b.png,bee\n");
  const DataSplits splits = open(R"("test_labels": "test.csv")");
  EXPECT_EQ(splits.train->input(), (TensorSpec{{3, 1, 2}}));
  const Batch batch = all_of(*splits.train);
  const std::vector<float> expected = {1, -1, -1, 1, -0.6F, 0.6F};
  for (std::size_t i = 0; i < 6; ++i) {
    EXPECT_FLOAT_EQ(batch.input.data_ptr<float>()[i], expected[i]) << i;
  }
  // ant, bee, cat
  EXPECT_EQ(splits.train->num_classes(), 3);
  EXPECT_EQ(batch.target.data_ptr<int64_t>()[0], 2);
  EXPECT_EQ(batch.target.data_ptr<int64_t>()[1], 0);
  EXPECT_EQ(all_of(*splits.test).target.data_ptr<int64_t>()[0], 1);
}

TEST_F(ImageFolder, ByRowAShareIsDrawnBySeedAndNothingIsLost) {
  std::string csv;
  for (unsigned i = 0; i < 10; ++i) {
    write_png(std::to_string(i) + ".png", 1, 1, false, {static_cast<unsigned char>(i)});
    csv += std::to_string(i) + ".png,7\n";
  }
  write("labels.csv", csv);
  const auto tested = [&](const DataSplits& splits) {
    std::set<float> values;
    const Batch batch = all_of(*splits.test);
    for (int64_t i = 0; i < splits.test->size(); ++i) {
      values.insert(batch.input.data_ptr<float>()[i]);
    }
    return values;
  };
  const DataSplits splits = open(R"("split": "row", "test_share": 0.3)");
  EXPECT_EQ(splits.test->size(), 3);
  EXPECT_EQ(splits.train->size(), 7);
  std::set<float> all = tested(splits);
  const Batch train = all_of(*splits.train);
  for (int64_t i = 0; i < 7; ++i) {
    all.insert(train.input.data_ptr<float>()[i]);
  }
  EXPECT_EQ(all.size(), 10U);
  EXPECT_EQ(splits.train->num_classes(), 8);
  EXPECT_EQ(tested(open(R"("split": "row", "test_share": 0.3)")), tested(splits));
  std::set<std::set<float>> draws;
  for (uint64_t seed = 1; seed <= 5; ++seed) {
    draws.insert(tested(open(R"("split": "row", "test_share": 0.3)", seed)));
  }
  EXPECT_GT(draws.size(), 1U);
}

TEST_F(ImageFolder, RefusalsNameFileAndLine) {
  EXPECT_THAT(refusal(), AllOf(HasSubstr("labels.csv"), HasSubstr("one per class")));
  write("labels.csv", "\n\n");
  EXPECT_THAT(refusal(), HasSubstr("found none"));
  write_png("a.png", 3, 2, false, Pixels(6, 9));
  write_png("b.png", 2, 3, false, Pixels(6, 9));
  write_png("c.png", 3, 2, true, Pixels(18, 9));
  write("labels.csv", "file,label\na.png,0\nb.png\n");
  EXPECT_THAT(refusal(), AllOf(HasSubstr("labels.csv:3"), HasSubstr("`b.png`")));
  write("labels.csv", "a.png,0\nb.png,1\na.png,1\n");
  EXPECT_THAT(refusal(), AllOf(HasSubstr("labels.csv:3"), HasSubstr("in line 1")));
  write("labels.csv", "a.png,0\n");
  EXPECT_THAT(refusal(), HasSubstr("at least two"));
  write("test.csv", "a.png,0\nb.png,1\n");
  EXPECT_THAT(refusal(R"("test_labels": "test.csv")"),
              AllOf(HasSubstr("b.png: expected"), HasSubstr("3x2 grey like"),
                    HasSubstr("a.png, found 2x3 grey"), HasSubstr("data.size")));
  write("test.csv", "c.png,0\n");
  EXPECT_THAT(refusal(R"("test_labels": "test.csv")"),
              AllOf(HasSubstr("c.png"), HasSubstr("found 3x2 colour"), HasSubstr("data.channels")));
  write("test.csv", "a.png,0\nd.png,1\n");
  EXPECT_THAT(refusal(R"("test_labels": "test.csv")"),
              AllOf(HasSubstr("test.csv:2"), HasSubstr("d.png"), HasSubstr("no such file")));
  EXPECT_THAT(refusal(R"("test_share": 1.0)"), HasSubstr("test_share"));
  write("test.csv", "a.png,0\n");
  EXPECT_THAT(refusal(R"("tset_share": 0.5, "test_labels": "test.csv")"), HasSubstr("tset_share"));
  const Document nothing = parse_json("{}", "options");
  Reader reader(nothing);
  EXPECT_THROW(find_dataset("image-folder").make(reader, 1), Error);
}

TEST_F(ImageFolder, TheOrderOfRowsChangesNothing) {
  std::vector<std::string> rows = write_dots(40, {"dog", "cat", "fox"});
  const DataSplits first = open();
  std::ranges::reverse(rows);
  write("labels.csv", join(rows, "\n"));
  const DataSplits second = open();
  EXPECT_EQ(dots_of(*second.train), dots_of(*first.train));
  EXPECT_EQ(dots_of(*second.test), dots_of(*first.test));
  EXPECT_EQ(second.train->fingerprint(), first.train->fingerprint());
  EXPECT_EQ(second.test->fingerprint(), first.test->fingerprint());
  EXPECT_NE(dots_of(*open("", 2).test), dots_of(*first.test));
}

TEST_F(ImageFolder, AddedFilesMoveNoFileBetweenTheSets) {
  write_dots(50, {"dog", "cat"});
  const DataSplits before = open();
  write_dots(250, {"dog", "cat"});
  const DataSplits after = open();
  EXPECT_THAT(dots_of(*before.train), ::testing::IsSubsetOf(dots_of(*after.train)));
  EXPECT_THAT(dots_of(*before.test), ::testing::IsSubsetOf(dots_of(*after.test)));
  EXPECT_EQ(after.train->size() + after.test->size(), 250);
  EXPECT_NEAR(static_cast<double>(after.test->size()), 50, 19) << "three standard deviations";
}

TEST_F(ImageFolder, NeitherSetOfASmallFolderIsEmpty) {
  write_dots(2, {"dog", "cat"});
  for (const char* share : {R"("test_share": 0.001)", R"("test_share": 0.999)"}) {
    EXPECT_EQ(open(share).train->size(), 1);
    EXPECT_EQ(open(share).test->size(), 1);
  }
  write_dot("sets/cat/0.png", 1);
  write_dot("sets/dog/0.png", 2);
  EXPECT_EQ(open(R"("labels": "sets")").train->size(), 1);
}

TEST_F(ImageFolder, ByRowKeepsTheOrderAndClassesOfVersion1) {
  write_dots(4, {"cat"});
  write("labels.csv", "3.png,cat\n1.png,\"cat\"\n2.png,dog\n");
  write("test.csv", "0.png,cat");
  EXPECT_EQ(dots_of(*open(R"("split": "row", "test_labels": "test.csv")").train),
            (Dots{{3, 1}, {1, 0}, {2, 2}}));
  EXPECT_EQ(dots_of(*open(R"("test_labels": "test.csv")").train), (Dots{{1, 0}, {2, 1}, {3, 0}}));
}

TEST_F(ImageFolder, CopiesOfTrainingImagesInTheTestSetGetAWarning) {
  write_dot("train/cat/a.png", 1);
  write_dot("train/dog/b.png", 2);
  write_dot("test/cat/a.png", 3);
  EXPECT_THAT(open().notes, ElementsAre(HasSubstr("the class folders are in")));
  write_dot("test/dog/copy.png", 2);
  std::filesystem::create_symlink(path_ / "train/cat/a.png", path_ / "test/cat/link.png");
  EXPECT_EQ(open().notes.back(),
            "warning: the training set contains 2 of the 3 test images, such as test/dog/copy.png "
            "(as train/dog/b.png)");
}

TEST_F(ImageFolder, AFolderPerClass) {
  write_dot("10/b.PNG", 1);
  write_dot("9/a.png", 2);
  write_dot("9/deep/c.png", 3);
  write_dot("9/.hidden.png", 4);
  write_dot(".ipynb_checkpoints/d.png", 5);
  write_dot("__MACOSX/9/a.png", 6);
  write(".DS_Store", "x");
  write("9/.DS_Store", "x");
  write("9/e.txt", "x");
  std::filesystem::create_directory_symlink("..", path_ / "9/deep/loop");
  const DataSplits splits = open();
  Dots all = dots_of(*splits.train);
  std::ranges::copy(dots_of(*splits.test), std::back_inserter(all));
  std::ranges::sort(all);
  EXPECT_EQ(all, (Dots{{1, 0}, {2, 1}, {3, 1}})) << "names are sorted as text, as in torchvision";
  EXPECT_EQ(splits.train->class_name(0), "10");
  EXPECT_EQ(splits.train->class_name(2), "sub");
  EXPECT_THAT(splits.notes, ElementsAre(HasSubstr("1 other file is skipped, such as `9/e.txt`")));
  EXPECT_THAT(class_notes(splits),
              ::testing::Contains(AllOf(HasSubstr("empty"), HasSubstr("`sub`"))));
}

TEST_F(ImageFolder, AnImageOfAnotherFormatIsAnError) {
  write_dot("cat/a.png", 1);
  write_dot("dog/b.png", 2);
  for (const char* name : {"dog/c.bmp", "dog/c.HEIC", "dog/c"}) {
    write(name, "x");
    EXPECT_THAT(caught([&] { open(); }).what(), HasSubstr(name));
    std::filesystem::remove(path_ / name);
  }
}

TEST_F(ImageFolder, TrainAndValFoldersAreTheTwoSets) {
  write_dot("train/cat/a.png", 1);
  write_dot("train/dog/b.png", 2);
  write_dot("val/dog/a.png", 3);
  const DataSplits splits = open();
  EXPECT_EQ(dots_of(*splits.train), (Dots{{1, 0}, {2, 1}}));
  EXPECT_EQ(dots_of(*splits.test), (Dots{{3, 1}}));
}

TEST_F(ImageFolder, SetFoldersMayBeSpelledOtherwiseAndRunsAreNoSet) {
  write_dot("a/Training/cat/a.png", 1);
  write_dot("a/Training/dog/b.png", 2);
  write_dot("a/Training/dog/c.png", 3);
  std::filesystem::create_directories(path_ / "a/runs/first");
  write("a/runs/first/plan.json", "{}");
  const auto open_a = [this] {
    const Document options = parse_json(R"({"path": ")" + (path_ / "a").string() + "\"}", "");
    Reader reader(options);
    return find_dataset("image-folder").make(reader, 1);
  };
  EXPECT_EQ(open_a().train->class_name(1), "dog");
  write_dot("a/testing/dog/a.png", 4);
  const DataSplits splits = open_a();
  EXPECT_EQ(dots_of(*splits.train), (Dots{{1, 0}, {2, 1}, {3, 1}}));
  EXPECT_EQ(dots_of(*splits.test), (Dots{{4, 1}}));
}

TEST_F(ImageFolder, TheFingerprintFollowsNamesLabelsAndContent) {
  for (int i = 0; i < 20; ++i) {
    write_dot((i % 2 == 0 ? "a/cat/" : "a/dog/") + std::to_string(i) + ".png", i);
  }
  const auto fingerprint = [&](const std::string& folder) {
    const DataSplits splits = open(R"("augment": "crop-mirror", "labels": ")" + folder + "\"");
    EXPECT_FALSE(splits.train->fingerprint().empty());
    return splits.train->fingerprint() + splits.test->fingerprint();
  };
  std::set<std::string> seen = {fingerprint("a")};
  std::filesystem::copy(path_ / "a", path_ / "b", std::filesystem::copy_options::recursive);
  std::filesystem::rename(path_ / "b/cat", path_ / "b/calico");
  EXPECT_FALSE(seen.insert(fingerprint("b")).second) << "location, time and class names";
  std::filesystem::rename(path_ / "b/dog/1.png", path_ / "b/calico/1.png");
  EXPECT_TRUE(seen.insert(fingerprint("b")).second) << "label";
  std::filesystem::rename(path_ / "b/dog/3.png", path_ / "b/dog/3a.png");
  EXPECT_TRUE(seen.insert(fingerprint("b")).second) << "name";
  write_dot("b/dog/5.png", 6);
  EXPECT_TRUE(seen.insert(fingerprint("b")).second) << "content";
}

TEST_F(ImageFolder, ClassesAreListedAndNearTwinsAreWarnedOf) {
  const auto notes_for = [&](const std::vector<std::string>& labels) {
    write_dots(static_cast<int>(labels.size()), labels);
    write("test.csv", "0.png," + labels[0]);
    return class_notes(open(R"("test_labels": "test.csv")"));
  };
  EXPECT_THAT(
      notes_for({"tabby", "terrier", "tabby"}),
      ElementsAre("2 classes in 3 training and 1 test samples: `tabby` (3), `terrier` (1)"));
  for (const char* twin :
       {"Tabby", "tabby.", "tab by", "taby", "tabyb", "\xEF\xBD\x94\x61\x62\x62y",
        "t\xC3\xA0"
        "bby",
        "ta\xCC\x80"
        "bby"}) {
    EXPECT_THAT(
        notes_for({"tabby", "tabby", twin}),
        ElementsAre(HasSubstr("2 classes"), AllOf(HasSubstr("nearly the same"), HasSubstr(twin))));
  }
  EXPECT_EQ(notes_for({"horse", "house", "type1", "type1", "type1", "type2", "-1", "1", "A+", "A-"})
                .size(),
            1U);
}

TEST_F(ImageFolder, NumbersWithGapsAreWarnedOf) {
  write_dots(20, {"2023", "2024.0"});
  const DataSplits splits = open();
  EXPECT_THAT(class_notes(splits),
              ElementsAre(AllOf(HasSubstr("2,025 classes"), HasSubstr("`2023` (10), `2024` (10)")),
                          HasSubstr("2,023 of 2,025 classes are empty")));
  EXPECT_THAT(splits.notes, ::testing::Contains(HasSubstr("data.numeric_labels = false")));
  EXPECT_EQ(open(R"("numeric_labels": false)").train->num_classes(), 2);
}

TEST_F(ImageFolder, SizeChannelsAndNormalization) {
  write_png("a.png", 3, 2, false, Pixels(6, 255));
  write_png("b.png", 1, 1, true, {0, 51, 255});
  write("labels.csv", "a.png,0\nb.png,1");
  const std::string both = R"("test_labels": "labels.csv", )";
  const DataSplits splits = open(both + R"("size": [1, 2], "channels": 3, "augment": "crop-mirror",
                                           "mean": [0, 0.2, 0.5], "std": [1, 0.4, 0.25])");
  ASSERT_EQ(splits.train->input(), (TensorSpec{{3, 1, 2}}));
  const Batch batch = all_of(*splits.train);
  const float* values = batch.input.data_ptr<float>();
  EXPECT_THAT(std::vector(values, values + 12), ElementsAre(1, 1, 2, 2, 2, 2, 0, 0, 0, 0, 2, 2));
  EXPECT_THAT(splits.notes, ::testing::Contains(HasSubstr("contains 2 of the 2 test images")));
  std::set<float> blue;
  for (int64_t epoch = 0; epoch < 10; ++epoch) {
    blue.insert(all_of(*splits.train->in_epoch(1, epoch)).input.data_ptr<float>()[4]);
  }
  EXPECT_THAT(blue, AllOf(::testing::Contains(-2), ::testing::IsSubsetOf({-2, 2})))
      << "padding is black";
  for (const std::string wrong :
       {R"("size": -1)", R"("size": [1, 2, 3])", R"("channels": 2)", R"("std": 0)",
        R"("mean": 128)", R"("mean": [0, 0])", R"("resize": "crop")", R"("background": 256)",
        R"("split": "hash")"}) {
    EXPECT_THAT(refusal(both + wrong), HasSubstr(split(wrong, '"')[1] + ": "));
  }
}

TEST_F(ImageFolder, ImagesAreReadWhenTheyAreNeeded) {
  write_dots(2, {"cat"});
  const DataSplits splits = open(R"("test_labels": "labels.csv")");
  write_dot("1.png", 77);
  EXPECT_EQ(dots_of(*splits.train), (Dots{{0, 0}, {77, 0}}));
  std::filesystem::resize_file(path_ / "1.png", 40);
  EXPECT_THAT([&] { all_of(*splits.train); },
              ::testing::ThrowsMessage<Error>(HasSubstr((path_ / "1.png: damaged PNG").string())));
}

TEST_F(ImageFolder, AMissingFolderIsNamedByItsAbsolutePath) {
  const Document document = parse_json(R"({"path": "no/photos"})", "options");
  Reader reader(document);
  EXPECT_THAT([&] { find_dataset("image-folder").make(reader, 1); },
              ::testing::ThrowsMessage<Error>(
                  HasSubstr((std::filesystem::current_path() / "no/photos").string())));
}

TEST_F(ImageFolder, DamagedImagesAreRefused) {
  write_png("whole.png", 20, 20, false, Pixels(400, 9));
  write_jpeg("whole.jpg", 20, 20, 100);
  const auto cut = [&](const std::string& from, const std::string& to) {
    std::ifstream in(path_ / from, std::ios::binary);
    std::string bytes((std::istreambuf_iterator<char>(in)), std::istreambuf_iterator<char>());
    write(to, bytes.substr(0, bytes.size() * 2 / 3));
  };
  cut("whole.png", "cut.png");
  cut("whole.jpg", "cut.jpg");
  write("text.png", "no image at all");
  for (const auto& [name, text] :
       {std::pair{"cut.png", "PNG"}, {"cut.jpg", "JPEG"}, {"text.png", "neither"}}) {
    write("labels.csv", std::string("whole.png,0\n") + name + ",1\n");
    EXPECT_THAT(refusal(), AllOf(HasSubstr(name), HasSubstr(text)));
  }
}

TEST_F(ImageFolder, ANewImageIsPreparedLikeATrainingImageWithoutAugmentation) {
  write_png("a.png", 3, 2, false, {0, 50, 100, 150, 200, 255});
  write_png("b.png", 3, 2, false, Pixels(6, 255));
  write_png("tall.png", 2, 3, false, Pixels(6, 255));
  write("labels.csv", "a.png,dog\n");
  write("test.csv", "b.png,cat\n");
  const DataSplits splits = open(R"("test_labels": "test.csv", "augment": "crop-mirror")");
  EXPECT_TRUE(
      splits.train->read_input(path_ / "a.png").to(at::kFloat).equal(all_of(*splits.train).input));
  EXPECT_EQ(splits.train->class_name(0), "cat");
  EXPECT_EQ(splits.train->class_name(1), "dog");
  EXPECT_THAT(
      [&] { splits.train->read_input(path_ / "tall.png"); },
      ::testing::ThrowsMessage<Error>(AllOf(HasSubstr("3x2 grey"), HasSubstr("found 2x3"))));
}

}  // namespace
}  // namespace millrace
