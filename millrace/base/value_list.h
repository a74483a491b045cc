// A vector of numbers or strings as a JSON list.
#pragma once

#include <vector>

#include "millrace/base/document.h"

namespace millrace {

template <typename Item>
Value value_list(const std::vector<Item>& items) {
  Value list = Value::list();
  for (const Item& item : items) {
    list.push(Value::of(item));
  }
  return list;
}

}  // namespace millrace
