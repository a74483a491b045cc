#include "millrace/comm/control/key_value_store.h"

#include <utility>

#include "millrace/base/error.h"

namespace millrace {

std::vector<KeyValueStore::Reply> KeyValueStore::handle(int process, uint32_t request,
                                                        const std::vector<std::string>& texts) {
  const std::string& operation = texts.at(0);
  const std::string& key = texts.at(1);
  if (operation == "check") {
    return {{process, request, std::to_string(values_.count(key))}};
  }
  if (operation == "delete") {
    return {{process, request, std::to_string(values_.erase(key))}};
  }
  if (operation == "set") {
    values_[key] = texts.at(2);
  } else if (operation == "add") {
    const uint64_t before = values_.contains(key) ? std::stoull(values_[key]) : 0;
    values_[key] = std::to_string(static_cast<int64_t>(before + std::stoull(texts.at(2))));
  } else {
    MILLRACE_CHECK(operation == "get", operation);
  }
  waiting_[key].push_back({process, request});
  const auto found = values_.find(key);
  if (found == values_.end()) {
    return {};
  }
  std::vector<Reply> replies = std::move(waiting_.extract(key).mapped());
  for (Reply& reply : replies) {
    reply.value = found->second;
  }
  return replies;
}

}  // namespace millrace
