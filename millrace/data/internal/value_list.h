// JSON lists for the descriptions of datasets.
#pragma once

#include <vector>

#include "millrace/base/document.h"

namespace millrace::internal {

template <typename Item>
Value value_list(const std::vector<Item>& items) {
  Value list = Value::list();
  for (const Item& item : items) {
    list.push(Value::of(item));
  }
  return list;
}

}  // namespace millrace::internal
