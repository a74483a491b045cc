// The operator that finds the rows which equal another sample's (docs/model-folder.md). CPU only.
#include <ATen/core/List.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>
#include <torch/library.h>

#include <algorithm>
#include <cstddef>
#include <cstring>
#include <optional>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/model/ops/key_mask.h"
#include "millrace/model/ops/row_packing.h"

namespace millrace {
namespace {

// The bytes of one input, by sample and position.
class RowBytes {
 public:
  // A negative `position_dim` means that all positions of a sample read the same values.
  RowBytes(const at::Tensor& tensor, int64_t sample_dim, int64_t position_dim, at::IntArrayRef grid)
      : rows_(position_dim < 0 ? tensor.movedim(sample_dim, 0).unsqueeze(1)
                               : tensor.movedim({sample_dim, position_dim}, {0, 1})) {
    TORCH_CHECK(rows_.is_cpu() && rows_.size(0) == grid[0] &&
                    (position_dim < 0 || rows_.size(1) == grid[1]),
                "expected an input with these rows, on the CPU");
    rows_ = rows_.resolve_conj().resolve_neg().contiguous();
    bytes_ =
        rows_.nbytes() / static_cast<std::size_t>(std::max<int64_t>(1, grid[0] * rows_.size(1)));
  }

  bool is_equal(int64_t sample, int64_t other, int64_t position) const {
    return bytes_ == 0 || std::memcmp(at(sample, position), at(other, position), bytes_) == 0;
  }

 private:
  const std::byte* at(int64_t sample, int64_t position) const {
    const auto row = static_cast<std::size_t>(sample * rows_.size(1) + position % rows_.size(1));
    return static_cast<const std::byte*>(rows_.const_data_ptr()) + row * bytes_;
  }

  at::Tensor rows_;
  std::size_t bytes_ = 0;
};

// Sorts the rows of each position into classes. Two rows are equal if their inputs and masks are,
// and if they attend only to themselves and to earlier rows that are equal.
class RowClasses {
 public:
  RowClasses(std::vector<RowBytes> inputs, std::vector<internal::KeyMask> masks,
             at::IntArrayRef grid)
      : inputs_(std::move(inputs)),
        masks_(std::move(masks)),
        positions_(grid[1]),
        classes_(grid[0] * grid[1]),
        attended_(at::empty({grid[1]}, at::kBool)) {}

  // Returns the first sample with an equal row. Call it for all rows, in the order of the samples
  // and then of the positions.
  int64_t add(int64_t sample, int64_t position) {
    has_marked_ = false;
    int64_t other = 0;
    while (other < sample &&
           (class_of(other, position) != other || !is_equal(sample, other, position))) {
      ++other;
    }
    return classes_[sample * positions_ + position] = other;
  }

 private:
  int64_t class_of(int64_t sample, int64_t position) const {
    return classes_[sample * positions_ + position];
  }

  bool is_equal(int64_t sample, int64_t other, int64_t position) {
    const auto agrees = [&](const auto& each) { return each.is_equal(sample, other, position); };
    if (!std::ranges::all_of(inputs_, agrees)) {
      return false;
    }
    bool* const attended = attended_.data_ptr<bool>();
    if (!std::exchange(has_marked_, true)) {
      std::fill_n(attended, positions_, false);
      for (const internal::KeyMask& mask : masks_) {
        mask.mark_keys(sample, position, attended);
      }
    }
    for (int64_t key = 0; key < positions_; ++key) {
      if (attended[key] && key != position &&
          (key > position || class_of(sample, key) != class_of(other, key))) {
        return false;
      }
    }
    return std::ranges::all_of(masks_, agrees);
  }

  const std::vector<RowBytes> inputs_;
  const std::vector<internal::KeyMask> masks_;
  const int64_t positions_;
  std::vector<int64_t> classes_;
  at::Tensor attended_;  // by the row that is being added, if it `has_marked_`
  bool has_marked_ = false;
};

std::tuple<at::Tensor, at::Tensor> find_equal_rows(
    const at::Tensor& live, at::TensorList inputs, at::IntArrayRef dims,
    const c10::List<std::optional<at::Tensor>>& masks, at::IntArrayRef causal) {
  TORCH_CHECK(live.is_cpu() && live.dim() == 2 && dims.size() == 2 * inputs.size() &&
                  masks.size() == causal.size(),
              "expected live rows on the CPU, two dimensions per input, and a flag per mask");
  const int64_t samples = live.size(0);
  const int64_t positions = live.size(1);
  std::vector<RowBytes> rows;
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    rows.emplace_back(inputs[i], dims[2 * i], dims[2 * i + 1], live.sizes());
  }
  std::vector<internal::KeyMask> readers;
  for (std::size_t m = 0; m < masks.size(); ++m) {
    readers.emplace_back(masks.get(m), causal[m] != 0, std::vector{samples, positions, positions});
  }
  RowClasses classes(std::move(rows), std::move(readers), live.sizes());
  const at::Tensor sources = at::arange(live.numel());
  const at::Tensor computed = live.clone(at::MemoryFormat::Contiguous);
  bool* const is_computed = computed.data_ptr<bool>();
  auto* const source_of = sources.data_ptr<int64_t>();
  std::vector<std::optional<int64_t>> first_live(live.numel());  // by class and position
  for (int64_t row = 0; row < live.numel(); ++row) {
    const int64_t position = row % positions;
    std::optional<int64_t>& first =
        first_live[classes.add(row / positions, position) * positions + position];
    if (is_computed[row]) {
      is_computed[row] = !first;
      first = source_of[row] = first.value_or(row);
    }
  }
  if (computed.equal(live) ||
      !internal::packing_pays(std::count(is_computed, is_computed + live.numel(), true),
                              live.numel())) {
    return {at::empty({0}, at::kLong), live.clone(at::MemoryFormat::Contiguous)};
  }
  return {sources.view(live.sizes()), computed};
}

}  // namespace

TORCH_LIBRARY_FRAGMENT(millrace, library) {
  library.def(
      "equal_rows(Tensor live, Tensor[] inputs, int[] dims, Tensor?[] masks, int[] causal) -> "
      "(Tensor, Tensor)");
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  library.impl("equal_rows", &find_equal_rows);
}

}  // namespace millrace
