#include "millrace/methods/out_of_core/tile_cache.h"

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::kernels {

TileCache::TileCache(int64_t slots, int64_t reserved, std::function<float*()> allocate)
    : capacity_(slots), lendable_(slots - reserved), allocate_(std::move(allocate)) {}

TileCache::Slot* TileCache::find(const TileKey& key) {
  const std::lock_guard lock(mutex_);
  const auto found = by_key_.find(key);
  if (found == by_key_.end()) {
    return nullptr;
  }
  slots_.splice(slots_.end(), slots_, found->second);
  ++found->second->readers_;
  return &*found->second;
}

TileCache::Slot* TileCache::add(const std::optional<TileKey>& key) {
  const std::lock_guard lock(mutex_);
  if (std::ssize(slots_) < capacity_) {
    slots_.emplace_front(allocate_());
  }
  const auto slot = std::ranges::find(slots_, 0, &Slot::readers_);
  MILLRACE_CHECK(slot != slots_.end(), "every tile of a cache has a reader");
  if (slot->key_) {
    by_key_.erase(*slot->key_);
  }
  if (key) {
    by_key_[*key] = slot;
  }
  slot->key_ = key;
  slot->readers_ = 1;
  slot->loaded_ = false;
  slots_.splice(slots_.end(), slots_, slot);
  return &*slot;
}

void TileCache::mark_loaded(Slot* slot) {
  const std::lock_guard lock(mutex_);
  slot->loaded_ = true;
}

void TileCache::release(Slot* slot) {
  const std::lock_guard lock(mutex_);
  --slot->readers_;
}

TileCache::Slot* TileCache::borrow(const TileKey& key) {
  const std::lock_guard lock(mutex_);
  const auto found = by_key_.find(key);
  if (found == by_key_.end() || !found->second->loaded_ || lendable_ == 0) {
    return nullptr;
  }
  --lendable_;
  ++found->second->readers_;
  return &*found->second;
}

void TileCache::give_back(Slot* slot) {
  const std::lock_guard lock(mutex_);
  ++lendable_;
  --slot->readers_;
}

}  // namespace millrace::kernels
