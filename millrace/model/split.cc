#include "millrace/model/split.h"

#include <ATen/ops/empty.h>

#include <algorithm>

#include "millrace/model/stage.h"

namespace millrace {
namespace {

// One place for the weight of both: it stays whole.
bool is_tied(const Model& model, const Layer& layer) {
  for (const LayerPtr& user : model.layers) {
    for (const BorrowedParameter& borrowed : user->borrowed()) {
      if (user->name() == layer.name() || borrowed.layer == layer.name()) {
        return true;
      }
    }
  }
  return false;
}

}  // namespace

int most_parts(const Model& model, const Layer& layer) {
  if (is_tied(model, layer)) {
    return 1;
  }
  // Taking it that what splits in so many parts does in fewer: only predictions go by this.
  int most = 1;
  for (int more = 1 << 20; more > 0; more /= 2) {
    most += layer.split(0, most + more) != nullptr ? more : 0;
  }
  return most;
}

std::set<std::string> split_layers(const Model& model, int parts) {
  std::set<std::string> names;
  for (const LayerPtr& layer : model.layers) {
    if (parts > 1 && layer->split(0, parts) != nullptr && !is_tied(model, *layer)) {
      names.insert(layer->name());
    }
  }
  return names;
}

std::vector<ShardRange> ranges_in_whole(const ParameterSlot& slot, ShardRange own) {
  if (own.size() == 0) {
    return {};
  }
  if (slot.rows.empty()) {
    return {own};
  }
  const int64_t row = slot.elements / slot.shape.front();
  std::vector<ShardRange> ranges;
  int64_t first = 0;  // of these rows, among the slot's elements
  for (const RowRange& rows : slot.rows) {
    const int64_t count = (rows.end - rows.begin) * row;
    const int64_t shift = rows.begin * row - first;
    if (const ShardRange range = intersection(own, {first, first + count}); range.size() > 0) {
      ranges.push_back({range.begin + shift, range.end + shift});
    }
    first += count;
  }
  return ranges;
}

at::Tensor joined(const std::vector<PartialTensor>& parts) {
  int64_t rows = 0;
  int64_t end = 0;
  for (const PartialTensor& part : parts) {
    rows += part.tensor.size(0);
    for (const RowRange& range : part.rows) {
      end = std::max(end, range.end);
    }
  }
  MILLRACE_CHECK(rows == end, "the tensor shards do not add up to the full tensor");
  std::vector<int64_t> sizes = parts.front().tensor.sizes().vec();
  sizes.front() = end;
  at::Tensor whole = at::empty(sizes, parts.front().tensor.options());
  for (const PartialTensor& part : parts) {
    int64_t next = 0;
    for (const RowRange& range : part.rows) {
      const int64_t count = range.end - range.begin;
      whole.narrow(0, range.begin, count).copy_(part.tensor.narrow(0, next, count));
      next += count;
    }
  }
  return whole;
}

}  // namespace millrace
