#include "millrace/call/snapshot.h"

#include <ATen/ops/empty.h>
#include <c10/core/CPUAllocator.h>

#include <algorithm>
#include <array>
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

// Global, because libtorch's hook takes no context.
struct StorageWatches {
  std::mutex mutex;
  // The storages that have the hook, and their entries, none of which has a copy.
  std::unordered_map<c10::StorageImpl*, std::vector<Snapshot::Entry*>> of;
};

StorageWatches& storage_watches() {
  static StorageWatches watches;
  return watches;
}

#if __has_include(<c10/core/StorageMaterializer.h>)
// libtorch removes the hook when it returns.
void before_write(c10::StorageImpl* storage) {
  const std::lock_guard lock(storage_watches().mutex);
  for (auto& entries = storage_watches().of[storage]; !entries.empty(); entries.pop_back()) {
    entries.back()->make_copy();
  }
  storage_watches().of.erase(storage);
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
  } else if (!storage_watches().of.contains(storage)) {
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
    set_hook(*found->first, false);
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
    bytes += accepts_hook(*storage) || storage_watches().of.contains(storage) ? 0 : tensor.nbytes();
  }
  return bytes;
}

}  // namespace millrace
