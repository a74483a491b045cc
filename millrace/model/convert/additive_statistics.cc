#include "millrace/model/convert/additive_statistics.h"

#include <algorithm>
#include <set>
#include <string>

namespace millrace::internal {
namespace {

// Whether one of these values or symbols occurs anywhere in `value`.
bool mentions_any(const Value& value, const std::set<std::string>& names) {
  const auto inside = [&names](const Value& item) { return mentions_any(item, names); };
  return (value.kind == Value::Kind::kString && names.contains(value.string)) ||
         std::ranges::any_of(value.array, inside) ||
         std::ranges::any_of(value.object, [&](const auto& item) { return inside(item.second); });
}

const Value& member_or_null(const Value& object, const char* key) {
  static const Value null;
  const Value* found = object.find(key);
  return found == nullptr ? null : *found;
}

}  // namespace

bool are_additive_statistics(const Value& graph) {
  std::set<std::string> outputs;
  for (const Value& output : member_or_null(graph, "outputs").array) {
    outputs.insert(output.string);
  }
  const std::set<std::string> batch_size = {"B"};
  std::set<std::string> of_whole_batch = outputs;
  of_whole_batch.insert("N");
  std::set<std::string> sums;
  for (const Value& node : member_or_null(graph, "nodes").array) {
    const std::string& op = member_or_null(node, "op").string;
    const Value& args = member_or_null(node, "args");
    const bool has_batch_size = mentions_any(args, batch_size);
    if (mentions_any(args, of_whole_batch) || (op.starts_with("aten::arange") && has_batch_size)) {
      return false;
    }
    const bool scales_sum = op == "aten::mul.Tensor" && args.array.size() == 2 &&
                            mentions_any(args.array[0], sums) &&
                            args.array[1].find("value") == nullptr && !has_batch_size;
    if (op == "aten::sum" || op == "aten::sum.dim_IntList" || scales_sum) {
      for (const Value& result : member_or_null(node, "outputs").array) {
        sums.insert(result.string);
      }
    }
  }
  return std::ranges::includes(sums, outputs);
}

}  // namespace millrace::internal
