#include "millrace/comm/joined/delayed_wire.h"

#include <fmt/format.h>
#include <sys/prctl.h>

#include <chrono>
#include <condition_variable>
#include <deque>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>

#include "millrace/base/clock.h"

namespace millrace {
namespace {

// What the engine brought: a frame, or the news that a process is lost.
struct Arrival {
  double due_s = 0;
  int process = 0;
  Frame frame;
  at::Tensor payload;
  std::optional<std::string> lost;  // why
};

class DelayedWire final : public Wire, private WireListener {
 public:
  DelayedWire(std::unique_ptr<Wire> wire, double delay_s)
      : wire_(std::move(wire)), delay_s_(delay_s) {
    MILLRACE_CHECK(delay_s > 0, fmt::format("a delay of {} s", delay_s));
  }
  ~DelayedWire() override { close(0, true); }

  std::string engine() const override { return wire_->engine(); }
  int process() const override { return wire_->process(); }
  int num_processes() const override { return wire_->num_processes(); }
  std::string host_of(int process) const override { return wire_->host_of(process); }

  void start(WireListener& listener) override {
    listener_ = &listener;
    thread_ = std::thread([this] { deliver(); });
    wire_->start(*this);
  }

  uint64_t send(int process, const Frame& frame, at::Tensor payload) override {
    return wire_->send(process, frame, std::move(payload));
  }
  void expect(int process, uint32_t slot, const at::Tensor& part) override {
    wire_->expect(process, slot, part);
  }
  void forget(int process, uint32_t slot) override { wire_->forget(process, slot); }
  bool wait_sent(int process, uint64_t number, double timeout_s) override {
    return wire_->wait_sent(process, number, timeout_s);
  }

  bool offers_native() const override { return false; }
  std::unique_ptr<NativeReduction> native(const std::vector<int>& /*processes*/,
                                          const std::string& /*name*/,
                                          double /*timeout_s*/) override {
    throw Error(ErrorCode::kUnsupported,
                "link_delay_s does not apply to the communication backend's native all-reduce; "
                "choose a collective other than \"native\", or set the delay to 0");
  }

  void close(double timeout_s, bool failed) override {
    if (std::exchange(closed_, true)) {
      return;
    }
    // While the others say bye there may still be what a rank here waits for; after a failure
    // nobody does, and the engine is to end last, since a delivery may send.
    if (failed) {
      end_delivery(true);
    }
    wire_->close(timeout_s, failed);
    end_delivery(false);
  }

 private:
  at::Tensor landing(const Frame& frame) override { return listener_->landing(frame); }

  void on_frame(int from_process, const Frame& frame, at::Tensor payload) override {
    Arrival arrival;
    arrival.process = from_process;
    arrival.frame = frame;
    arrival.payload = std::move(payload);
    put(std::move(arrival));
  }

  void on_lost(int process, const std::string& why) override {
    Arrival arrival;
    arrival.process = process;
    arrival.lost = why;
    put(std::move(arrival));
  }

  void on_silent(int process, const std::string& what) override {
    listener_->on_silent(process, what);
  }

  void on_damaged(int process, const std::string& why) override {
    listener_->on_damaged(process, why);
  }

  // In the order of their times, since all are delayed alike.
  void put(Arrival arrival) {
    const std::lock_guard lock(mutex_);
    arrival.due_s = monotonic_s() + delay_s_;
    arrivals_.push_back(std::move(arrival));
    if (arrivals_.size() == 1) {
      changed_.notify_one();
    }
  }

  void deliver() {
    // Else every wait ends 50 us late.
    ::prctl(PR_SET_TIMERSLACK, 1000, 0, 0, 0);
    std::unique_lock lock(mutex_);
    while (true) {
      changed_.wait(lock, [this] { return !arrivals_.empty() || ending_; });
      if (arrivals_.empty()) {
        return;
      }
      const double left_s = arrivals_.front().due_s - monotonic_s();
      if (left_s > 0 && !ending_) {
        changed_.wait_for(lock, std::chrono::duration<double>(left_s), [this] { return ending_; });
        continue;
      }
      Arrival arrival = std::move(arrivals_.front());
      arrivals_.pop_front();
      lock.unlock();
      tell(std::move(arrival));
      lock.lock();
    }
  }

  void tell(Arrival arrival) {
    if (arrival.lost) {
      listener_->on_lost(arrival.process, *arrival.lost);
      return;
    }
    try {
      listener_->on_frame(arrival.process, arrival.frame, std::move(arrival.payload));
    } catch (const std::exception& error) {
      listener_->on_lost(arrival.process, error.what());
    }
  }

  void end_delivery(bool drop) {
    {
      const std::lock_guard lock(mutex_);
      if (drop) {
        arrivals_.clear();
      }
      ending_ = true;
      changed_.notify_one();
    }
    if (thread_.joinable()) {
      thread_.join();
    }
  }

  const std::unique_ptr<Wire> wire_;
  const double delay_s_;
  WireListener* listener_ = nullptr;
  std::thread thread_;
  bool closed_ = false;

  std::mutex mutex_;
  std::condition_variable changed_;  // the first arrival, or the end
  std::deque<Arrival> arrivals_;
  bool ending_ = false;  // what is here is delivered at once, then no more
};

}  // namespace

std::unique_ptr<Wire> delayed_wire(std::unique_ptr<Wire> wire, double delay_s) {
  return std::make_unique<DelayedWire>(std::move(wire), delay_s);
}

}  // namespace millrace
