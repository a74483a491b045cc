#include "millrace/methods/gnn/internal/feature_writer.h"

#include <algorithm>
#include <cmath>
#include <memory>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/random.h"

namespace millrace::gnn::internal {
namespace {

void normalize_row(std::span<float> row) {
  double sum = 0;
  for (const float value : row) {
    sum += std::abs(value);
  }
  if (sum > 0) {
    for (float& value : row) {
      value = static_cast<float>(value / sum);
    }
  }
}

class StoredFeatures final : public FeatureTable {
 public:
  StoredFeatures(ScratchFile file, int64_t width, std::vector<Node> row_of_node, bool normalizes)
      : file_(std::move(file)),
        width_(width),
        row_of_node_(std::move(row_of_node)),
        normalizes_(normalizes) {}

  int64_t width() const override { return width_; }

  void read(std::span<const Node> nodes, float* out) const override {
    for (std::size_t begin = 0, end = 0; begin < nodes.size(); begin = end) {
      do {
        ++end;
      } while (end < nodes.size() && row_of(nodes[end]) == row_of(nodes[end - 1]) + 1);
      read_rows(row_of(nodes[begin]), end - begin, out + begin * width_);
    }
    for (std::size_t i = 0; normalizes_ && i < nodes.size(); ++i) {
      normalize_row({out + i * width_, out + (i + 1) * width_});
    }
  }

 private:
  Node row_of(Node node) const { return row_of_node_.empty() ? node : row_of_node_.at(node); }

  void read_rows(Node first, std::size_t count, float* out) const {
    const std::size_t row_bytes = width_ * sizeof(float);
    file_.read(first * row_bytes, count * row_bytes, out);
  }

  ScratchFile file_;
  int64_t width_;
  std::vector<Node> row_of_node_;
  bool normalizes_;
};

}  // namespace

FeatureWriter::FeatureWriter(int64_t width) : width_(width), file_("the graph's features") {}

void FeatureWriter::add(std::span<const float> row) {
  MILLRACE_CHECK(std::ssize(row) == width_);
  file_.append(row.data(), row.size_bytes());
  checksums_.push_back(crc32_of(row.data(), row.size_bytes()));
  is_binary_ =
      is_binary_ && std::ranges::all_of(row, [](float value) { return value == 0 || value == 1; });
}

void FeatureWriter::finish(const LoadOptions& load, std::vector<Node> row_of_node,
                           GraphParts& parts) && {
  file_.flush();
  const bool detected =
      load.stored == nullptr && load.normalization == Normalization::kAuto && is_binary_;
  const bool normalizes = load.stored != nullptr
                              ? load.stored->normalizes
                              : detected || load.normalization == Normalization::kRows;
  parts.encoding.normalizes = normalizes;
  if (detected) {
    parts.notes.emplace_back(
        "all features are 0 or 1, so each node's are divided by their sum; data.normalize = "
        "\"none\" keeps them");
  }
  RandomKey digest = RandomKey(width_).with(normalizes ? "normalized" : "plain");
  for (int64_t node = 0; node < num_rows(); ++node) {
    digest = digest.with(checksums_[row_of_node.empty() ? node : row_of_node[node]]);
  }
  parts.feature_digest = std::to_string(digest.value());
  parts.features = std::make_shared<StoredFeatures>(std::move(file_), width_,
                                                    std::move(row_of_node), normalizes);
}

}  // namespace millrace::gnn::internal
