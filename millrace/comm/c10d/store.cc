#include "millrace/comm/c10d/store.h"

#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/c10d/gloo_group.h"

namespace millrace {
namespace {

class ControlStore final : public c10d::Store {
 public:
  ControlStore(std::weak_ptr<ControlPlane> control, uint32_t generation,
               std::chrono::milliseconds timeout)
      : Store(timeout), control_(std::move(control)), generation_(generation) {}

  c10::intrusive_ptr<Store> clone() override {
    return c10::make_intrusive<ControlStore>(control_, generation_, timeout_);
  }
  void set(const std::string& key, const std::vector<uint8_t>& value) override {
    request({"set", key, std::string(value.begin(), value.end())}, timeout_);
  }
  std::vector<uint8_t> get(const std::string& key) override {
    const std::string value = request({"get", key}, timeout_);
    return {value.begin(), value.end()};
  }
  int64_t add(const std::string& key, int64_t value) override {
    return std::stoll(request({"add", key, std::to_string(value)}, timeout_));
  }
  bool deleteKey(const std::string& key) override {
    return request({"delete", key}, timeout_) == "1";
  }
  bool check(const std::vector<std::string>& keys) override {
    return std::ranges::all_of(keys, [this](const std::string& key) {
      return request({"check", key}, timeout_) == "1";
    });
  }
  int64_t getNumKeys() override {
    throw Error(ErrorCode::kUnsupported, "the store of process 0 does not count its keys");
  }
  void wait(const std::vector<std::string>& keys) override { wait(keys, timeout_); }
  void wait(const std::vector<std::string>& keys,
            const std::chrono::milliseconds& timeout) override {
    for (const std::string& key : keys) {
      request({"get", key}, timeout == kNoTimeout ? timeout_ : timeout);
    }
  }

 private:
  std::string request(std::vector<std::string> texts, std::chrono::duration<double> timeout) {
    const std::shared_ptr<ControlPlane> control = control_.lock();
    if (control == nullptr) {
      throw Error(ErrorCode::kPeerLost, "this process has left the job");
    }
    return control->request(generation_, std::move(texts), timeout.count());
  }

  std::weak_ptr<ControlPlane> control_;
  uint32_t generation_;
};

template <typename Call>
auto with_launcher_store(const WorldPlace& place, ErrorCode code, const Call& call) {
  try {
    return call();
  } catch (const std::exception& error) {
    throw Error(
        code, fmt::format("process {} could not reach torchrun's store on {}:{}: {}", place.process,
                          place.store_host, place.store_port, first_line_of(error)));
  }
}

}  // namespace

c10::intrusive_ptr<c10d::Store> group_store(std::weak_ptr<ControlPlane> control,
                                            uint32_t generation, const std::string& name,
                                            double timeout_s) {
  return c10::make_intrusive<c10d::PrefixStore>(
      name, c10::make_intrusive<ControlStore>(std::move(control), generation,
                                              to_milliseconds(timeout_s)));
}

void use_launcher_store(const WorldPlace& place, double timeout_s, RendezvousOptions& options) {
  c10d::TCPStoreOptions client;
  client.waitWorkers = false;
  client.timeout = to_milliseconds(timeout_s);
  client.port = static_cast<uint16_t>(place.store_port);
  const c10::intrusive_ptr<c10d::Store> store = with_launcher_store(
      place, ErrorCode::kTimeout,
      [&] { return c10::make_intrusive<c10d::TCPStore>(place.store_host, client); });
  // The store outlives an attempt, and each attempt overwrites this one key. Nobody listens at an
  // earlier attempt's port, so the processes need no common count of restarts.
  const std::string key = fmt::format("millrace/{}/port", place.job_id);
  options.publish_port = [place, store, key](int port) {
    with_launcher_store(place, ErrorCode::kPeerLost,
                        [&] { store->set(key, std::to_string(port)); });
  };
  options.find_port = [place, store, key] {
    return with_launcher_store(place, ErrorCode::kPeerLost, [&] {
      return store->check({key}) ? std::stoi(store->get_to_str(key)) : 0;
    });
  };
}

}  // namespace millrace
