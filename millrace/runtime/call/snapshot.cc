#include "millrace/runtime/call/snapshot.h"

#include <ATen/ops/empty.h>
#include <c10/core/CPUAllocator.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>
#include <mutex>
#include <unordered_map>
#include <utility>
#include <vector>

#include "millrace/base/heap.h"
#include "millrace/base/text.h"
#include "millrace/model/intra_op.h"

namespace millrace {

// Apart from the constructor and destructor, its functions need the lock of the watches.
class Snapshot::Entry {
 public:
  Entry(at::Tensor tensor, bool is_sampled);
  ~Entry();
  Entry(const Entry&) = delete;
  Entry& operator=(const Entry&) = delete;

  void make_copy();
  bool is_intact() const { return copy_ || (data() != nullptr && sample() == sample_); }
  const at::Tensor& tensor() const { return tensor_; }
  const c10::Storage& copy() const { return copy_; }

 private:
  using Sample = std::array<uint64_t, 16>;

  const char* data() const;  // null if the storage has shrunk
  Sample sample() const;

  at::Tensor tensor_;
  bool is_sampled_;
  Sample sample_{};
  c10::Storage copy_;
};

namespace {

struct StorageStamp {
  c10::weak_intrusive_ptr<c10::StorageImpl> storage;  // keeps its address from being reused
  int64_t number = 0;
};

// Global, because libtorch's hook takes no context. A storage has the hook if it is in either map.
struct StorageWatches {
  std::mutex mutex;
  // None of these entries has a copy.
  std::unordered_map<c10::StorageImpl*, std::vector<Snapshot::Entry*>> of;
  std::unordered_map<c10::StorageImpl*, StorageStamp> stamps;
  int64_t last_stamp = 0;
  std::size_t stamps_after_sweep = 0;

  std::mutex barrier_mutex;
  std::map<const WriteBarrier*, WriteBarrier::Wait> barriers;

  bool has_hook(c10::StorageImpl* storage) const {
    return of.contains(storage) || stamps.contains(storage);
  }
};

// It is never destroyed, because tensors may be written until the process ends.
StorageWatches& storage_watches() {
  static auto* const watches = new StorageWatches;
  return *watches;
}

#if __has_include(<c10/core/StorageMaterializer.h>)
// libtorch removes the hook when it returns.
void before_write(c10::StorageImpl* storage) {
  StorageWatches& watches = storage_watches();
  std::unique_lock lock(watches.mutex);
  for (auto& entries = watches.of[storage]; !entries.empty(); entries.pop_back()) {
    entries.back()->make_copy();
  }
  watches.of.erase(storage);
  if (watches.stamps.erase(storage) > 0) {
    lock.unlock();
    const std::lock_guard of_barriers(watches.barrier_mutex);
    for (const auto& [barrier, wait] : watches.barriers) {
      wait(storage);
    }
  }
}

// Tensor.numpy() marks the storage as not resizable.
bool accepts_hook(const c10::StorageImpl& storage) {
  return !storage.has_materializer() && (storage.resizable() || storage.allocator() == nullptr);
}

void set_hook(c10::StorageImpl& storage, bool is_wanted) {
  is_wanted ? storage.set_materializer(&before_write) : storage.clear_materializer();
}
#else
bool accepts_hook(const c10::StorageImpl& /*storage*/) { return false; }
void set_hook(c10::StorageImpl& /*storage*/, bool /*is_wanted*/) {}
#endif

}  // namespace

Snapshot::Entry::Entry(at::Tensor tensor, bool is_sampled)
    : tensor_(std::move(tensor)), is_sampled_(is_sampled) {
  MILLRACE_CHECK(tensor_.is_cpu() && tensor_.is_contiguous() && data() != nullptr);
  sample_ = sample();
  const std::lock_guard lock(storage_watches().mutex);
  c10::StorageImpl* storage = tensor_.storage().unsafeGetStorageImpl();
  if (accepts_hook(*storage)) {
    set_hook(*storage, true);
  } else if (!storage_watches().has_hook(storage)) {
    make_copy();
    return;
  }
  storage_watches().of[storage].push_back(this);
}

Snapshot::Entry::~Entry() {
  const std::lock_guard lock(storage_watches().mutex);
  const auto found = storage_watches().of.find(tensor_.storage().unsafeGetStorageImpl());
  if (found != storage_watches().of.end() && std::erase(found->second, this) > 0 &&
      found->second.empty()) {
    if (!storage_watches().stamps.contains(found->first)) {
      set_hook(*found->first, false);
    }
    storage_watches().of.erase(found);
  }
}

const char* Snapshot::Entry::data() const {
  if (tensor_.numel() == 0) {
    return "";
  }
  const std::size_t offset = tensor_.storage_offset() * tensor_.itemsize();
  const bool fits = offset + tensor_.nbytes() <= tensor_.storage().nbytes();
  return fits ? static_cast<const char*>(tensor_.storage().data()) + offset : nullptr;
}

Snapshot::Entry::Sample Snapshot::Entry::sample() const {
  Sample words{};
  const char* source = data();
  const std::size_t bytes = tensor_.nbytes();
  const std::size_t width = std::min(bytes, sizeof(uint64_t));
  for (std::size_t i = 0; is_sampled_ && i < words.size(); ++i) {
    std::memcpy(&words[i], source + (bytes - width) * i / (words.size() - 1), width);
  }
  return words;
}

// Runs inside any operator, so it calls none.
void Snapshot::Entry::make_copy() {
  if (!is_intact()) {
    return;
  }
  const auto bytes = static_cast<int64_t>(tensor_.nbytes());
  copy_ = c10::Storage(c10::Storage::use_byte_size_t{}, bytes, c10::GetCPUAllocator());
  auto* target = static_cast<char*>(copy_.mutable_data());
  prefer_huge_pages(target, bytes);
  parallel_ranges(bytes, 1, [target, source = data()](int64_t begin, int64_t end) {
    std::copy(source + begin, source + end, target + begin);
  });
}

Snapshot::Snapshot(const StateDict& tensors, const std::set<std::string>& unread) {
  for (const auto& [name, tensor] : tensors) {
    entries_[name] = std::make_unique<Entry>(tensor, !unread.contains(name));
  }
}

Snapshot::~Snapshot() = default;

StateDict Snapshot::copies() const {
  StateDict result;
  for (const auto& [name, entry] : entries_) {
    std::unique_lock lock(storage_watches().mutex);
    if (!entry->is_intact()) {
      throw Error(ErrorCode::kUnsupported,
                  in_quotes(name) + " was changed outside PyTorch, or by another process");
    }
    const c10::Storage copy = entry->copy();
    lock.unlock();
    if (const at::Tensor& tensor = entry->tensor(); copy) {
      result[name] = at::empty({0}, tensor.options()).set_(copy, 0, tensor.sizes());
    }
  }
  return result;
}

std::size_t Snapshot::unwatchable_bytes(const StateDict& tensors) {
  std::size_t bytes = 0;
  const std::lock_guard lock(storage_watches().mutex);
  for (const auto& [name, tensor] : tensors) {
    c10::StorageImpl* storage = tensor.storage().unsafeGetStorageImpl();
    bytes += accepts_hook(*storage) || storage_watches().has_hook(storage) ? 0 : tensor.nbytes();
  }
  return bytes;
}

int64_t write_stamp(const at::Tensor& tensor) {
  constexpr int kOffsetShift = 36;
  StorageWatches& watches = storage_watches();
  const std::lock_guard lock(watches.mutex);
  c10::StorageImpl* storage = tensor.storage().unsafeGetStorageImpl();
  if (accepts_hook(*storage)) {
    set_hook(*storage, true);
    watches.stamps.erase(storage);
  } else if (!watches.has_hook(storage)) {
    return 0;
  }
  if (!watches.stamps.contains(storage)) {
    if (watches.stamps.size() > 2 * watches.stamps_after_sweep) {
      std::erase_if(watches.stamps, [](const auto& each) { return each.second.storage.expired(); });
      watches.stamps_after_sweep = watches.stamps.size();
    }
    watches.stamps.emplace(
        storage, StorageStamp{tensor.storage().getWeakStorageImpl(), ++watches.last_stamp});
  }
  // Views of one storage differ by their offsets.
  const uint64_t offset = std::rotl(static_cast<uint64_t>(tensor.storage_offset()), kOffsetShift);
  return static_cast<int64_t>(offset ^ static_cast<uint64_t>(watches.stamps.at(storage).number));
}

WriteBarrier::WriteBarrier(Wait wait) {
  const std::lock_guard lock(storage_watches().barrier_mutex);
  storage_watches().barriers[this] = std::move(wait);
}

WriteBarrier::~WriteBarrier() {
  const std::lock_guard lock(storage_watches().barrier_mutex);
  storage_watches().barriers.erase(this);
}

}  // namespace millrace
