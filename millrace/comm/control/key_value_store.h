// The store through which Gloo and NCCL exchange addresses, as process 0 keeps it. A request is an
// operation, a key and a value: "set", "get" (answered once the key is set), "add", "check" or
// "delete". For one thread at a time.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

namespace millrace {

class KeyValueStore {
 public:
  struct Reply {
    int process = 0;
    uint32_t request = 0;
    std::string value{};  // of "check" and "delete": "1" if the key was set, else "0"
  };

  // The replies that are due now: to this request, and to earlier ones that waited for it. Throws
  // std::exception for a malformed request.
  std::vector<Reply> handle(int process, uint32_t request, const std::vector<std::string>& texts);

 private:
  std::map<std::string, std::string> values_;
  std::map<std::string, std::vector<Reply>> waiting_;
};

}  // namespace millrace
