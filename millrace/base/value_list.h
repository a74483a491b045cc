// Vectors, optional members and numbers that may not be finite, as values of a document.
#pragma once

#include <cmath>
#include <optional>
#include <vector>

#include "millrace/base/document.h"

namespace millrace {

// The list of `convert(item)` for each item.
template <typename Item, typename Convert>
Value value_list(const std::vector<Item>& items, const Convert& convert) {
  Value list = Value::list();
  for (const Item& item : items) {
    list.push(convert(item));
  }
  return list;
}

// A list of numbers or strings.
template <typename Item>
Value value_list(const std::vector<Item>& items) {
  return value_list(items, [](const Item& item) { return Value::of(item); });
}

// Sets the member `key` of `object`, unless `value` is empty.
template <typename T>
void set_if_given(Value& object, const char* key, const std::optional<T>& value) {
  if (value.has_value()) {
    object.set(key, Value::of(*value));
  }
}

// JSON has no NaN and no infinity.
inline Value finite_or_null(double number) {
  return std::isfinite(number) ? Value::of(number) : Value();
}

}  // namespace millrace
