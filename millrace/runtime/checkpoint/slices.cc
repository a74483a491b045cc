#include "millrace/runtime/checkpoint/slices.h"

#include <c10/util/accumulate.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"

namespace millrace {
namespace {

// The largest block of at most `size` consecutive elements that starts at element `begin`.
TensorSlice leading_block(const std::vector<int64_t>& shape, int64_t begin, int64_t size) {
  TensorSlice block;
  block.offsets.assign(shape.size(), 0);
  block.shape = shape;
  int64_t stride = c10::multiply_integers(shape);
  MILLRACE_CHECK(begin >= 0 && begin + size <= stride, "a range lies outside its tensor");
  for (std::size_t axis = 0; axis < shape.size(); ++axis) {
    stride /= shape[axis];
    block.offsets[axis] = begin / stride % shape[axis];
    if (begin % stride == 0 && size >= stride) {
      block.shape[axis] = std::min(size / stride, shape[axis] - block.offsets[axis]);
      break;
    }
    block.shape[axis] = 1;
  }
  return block;
}

// After how many runs the range repeats in the next row. If it does not: the number of its runs.
int64_t runs_per_row(const std::vector<int64_t>& shape, const StridedRange& range) {
  if (range.count == 1 || range.size == 0) {
    return range.count;
  }
  const int64_t row = c10::multiply_integers(shape) / shape.front();
  const bool repeats =
      row % range.stride == 0 && range.begin % range.stride + range.size <= range.stride;
  return repeats ? std::min(range.count, row / range.stride) : range.count;
}

}  // namespace

std::vector<RangeSlice> slices_of_ranges(const std::vector<int64_t>& shape,
                                         const std::vector<StridedRange>& ranges) {
  std::vector<RangeSlice> slices;
  if (ranges.empty()) {
    slices.push_back({TensorSlice{"", "", std::vector<int64_t>(shape.size()), shape},
                      StridedRange{0, c10::multiply_integers(shape)}});
  }
  int64_t preceding = 0;  // elements of earlier ranges
  for (const StridedRange& range : ranges) {
    const int64_t period = runs_per_row(shape, range);
    for (int64_t run = 0; run < period; ++run) {
      const int64_t rows = (range.count - run + period - 1) / period;
      for (int64_t done = 0; done < range.size;) {
        TensorSlice block =
            leading_block(shape, range.begin + run * range.stride + done, range.size - done);
        const StridedRange source{preceding + run * range.size + done,
                                  c10::multiply_integers(block.shape), period * range.size, rows};
        if (rows > 1) {
          block.shape.front() = rows;
        }
        slices.push_back({std::move(block), source});
        done += source.size;
      }
    }
    preceding += range.elements();
  }
  return slices;
}

}  // namespace millrace
