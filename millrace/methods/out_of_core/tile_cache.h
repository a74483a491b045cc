// The operand tiles in one device's memory. The least recently used one without readers is evicted.
#pragma once

#include <compare>
#include <cstdint>
#include <functional>
#include <list>
#include <map>
#include <mutex>
#include <optional>

namespace millrace::kernels {

enum class TileOperand { kLeft, kRight, kAddend };

struct TileKey {
  TileOperand operand = TileOperand::kLeft;
  int64_t row = 0;  // of the tile's first element
  int64_t column = 0;
  auto operator<=>(const TileKey&) const = default;
};

// Thread-safe. No call waits for a reader: the owner reads at most `reserved` tiles at a time, and
// peers can borrow no more than the remaining slots.
class TileCache {
 public:
  class Slot {
   public:
    explicit Slot(float* data) : data_(data) {}
    float* data() const { return data_; }

   private:
    friend class TileCache;
    float* data_;
    std::optional<TileKey> key_;
    int readers_ = 0;
    bool loaded_ = false;
  };

  // `allocate` gives the memory of one slot. Only add() calls it, at most `slots` times.
  TileCache(int64_t slots, int64_t reserved, std::function<float*()> allocate);

  // For the owner. find() and add() count it as a reader until release().
  Slot* find(const TileKey& key);  // null on a miss; the tile may still be loading
  // A slot to load a tile into. Without a key, the tile cannot be found again.
  Slot* add(const std::optional<TileKey>& key);
  void mark_loaded(Slot* slot);
  void release(Slot* slot);

  // For peers. Null unless the tile is loaded and the owner can spare its slot.
  Slot* borrow(const TileKey& key);
  void give_back(Slot* slot);

 private:
  std::mutex mutex_;
  int64_t capacity_;
  int64_t lendable_;
  std::function<float*()> allocate_;
  std::list<Slot> slots_;  // the least recently used first
  std::map<TileKey, std::list<Slot>::iterator> by_key_;
};

}  // namespace millrace::kernels
