// CoreTurns: lets the passes of two calls take turns on a process's cores. The urgent one, for
// which the script waits, goes first. The other gives way between its layers. Thread-safe.
#pragma once

#include <condition_variable>
#include <mutex>

namespace millrace {

class CoreTurns {
 public:
  // Holds the cores while it lives. With null it does nothing.
  class Turn {
   public:
    Turn(CoreTurns* turns, bool is_urgent) : turns_(turns), is_urgent_(is_urgent) { take(); }
    ~Turn() { leave(); }
    Turn(const Turn&) = delete;
    Turn& operator=(const Turn&) = delete;

    // Waits while an urgent turn wants the cores.
    void give_way() {
      if (!is_urgent_) {
        leave();
        take();
      }
    }

   private:
    void take() {
      if (turns_ == nullptr) {
        return;
      }
      std::unique_lock lock(turns_->mutex_);
      turns_->is_urgently_wanted_ = turns_->is_urgently_wanted_ || is_urgent_;
      turns_->freed_.wait(lock, [this] {
        return !turns_->is_taken_ && (is_urgent_ || !turns_->is_urgently_wanted_);
      });
      turns_->is_taken_ = true;
      turns_->is_urgently_wanted_ = false;
    }

    void leave() {
      if (turns_ != nullptr) {
        const std::lock_guard lock(turns_->mutex_);
        turns_->is_taken_ = false;
        turns_->freed_.notify_all();
      }
    }

    CoreTurns* const turns_;
    const bool is_urgent_;
  };

 private:
  std::mutex mutex_;
  std::condition_variable freed_;
  bool is_taken_ = false;
  bool is_urgently_wanted_ = false;
};

}  // namespace millrace
