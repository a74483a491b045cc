#include "millrace/methods/gnn/node_ids.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/tools/table/cells.h"

namespace millrace::gnn {
namespace {

// Also 1,018 and 1 018, as spreadsheets write them.
std::optional<int64_t> id_value(std::string_view id) {
  if (const std::optional<int64_t> plain = table::parse_whole_number(id)) {
    return plain;
  }
  const std::optional<double> value = table::parse_number(id, '.');
  const bool is_whole = value && *value >= 0 && *value < 0x1p53 && *value == std::floor(*value) &&
                        id.find_first_of(".%") == std::string_view::npos;
  return is_whole ? std::optional(static_cast<int64_t>(*value)) : std::nullopt;
}

template <typename Id, typename Key>
std::optional<Node> sorted_position(const std::vector<Id>& ids, const Key& key) {
  const auto found = std::lower_bound(ids.begin(), ids.end(), key);
  if (found == ids.end() || *found != key) {
    return std::nullopt;
  }
  return static_cast<Node>(found - ids.begin());
}

}  // namespace

NodeIds::NodeIds(std::vector<std::string> ids, std::string column_name)
    : column_name_(std::move(column_name)) {
  std::vector<std::pair<int64_t, std::string_view>> numbered;
  for (const std::string& text : ids) {
    if (const std::optional<int64_t> value = id_value(text)) {
      numbered.emplace_back(*value, text);
    }
  }
  if (numbered.size() < ids.size()) {
    names_ = std::move(ids);
    std::ranges::sort(names_);
    names_.erase(std::unique(names_.begin(), names_.end()), names_.end());
    size_ = std::ssize(names_);
    return;
  }
  std::ranges::sort(numbered);
  const auto same_value = [](const auto& a, const auto& b) { return a.first == b.first; };
  numbered.erase(std::unique(numbered.begin(), numbered.end(), same_value), numbered.end());
  size_ = std::ssize(numbered);
  if (size_ > 0 && numbered.front().first == 0 && numbered.back().first == size_ - 1) {
    return;
  }
  for (const auto& [value, text] : numbered) {
    values_.push_back(value);
    names_.emplace_back(text);
  }
}

std::optional<Node> NodeIds::find(std::string_view id) const {
  if (has_names()) {
    return sorted_position(names_, id);
  }
  const std::optional<int64_t> value = id_value(id);
  if (value && are_node_numbers() && *value >= 0 && *value < size_) {
    return static_cast<Node>(*value);
  }
  return value ? sorted_position(values_, *value) : std::nullopt;
}

std::string NodeIds::id(Node node) const {
  return are_node_numbers() ? std::to_string(node) : names_.at(node);
}

}  // namespace millrace::gnn
