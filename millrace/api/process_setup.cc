#include "millrace/api/process_setup.h"

#include <malloc.h>

#include <limits>
#include <utility>

#include "millrace/config/catalog.h"
#include "millrace/data/dataset.h"
#include "millrace/model/model.h"

namespace millrace {
namespace {

template <typename Entries>
void list_in_catalog(const std::string& kind, const Entries& entries) {
  if (find_kind(kind).items.size() == entries.size()) {
    return;  // entries are only ever added
  }
  std::vector<CatalogItem> items;
  for (const auto& entry : entries) {
    items.push_back({entry.name, entry.text, {{"options", entry.options}}});
  }
  set_catalog_items(kind, std::move(items));
}

}  // namespace

void update_catalog() {
  list_in_catalog("models", models());
  list_in_catalog("datasets", datasets());
}

void keep_freed_memory() {
#ifdef __GLIBC__
  constexpr int kMaxThreshold = 32 << 20;  // glibc accepts no more
  ::mallopt(M_MMAP_THRESHOLD, kMaxThreshold);
  ::mallopt(M_TRIM_THRESHOLD, std::numeric_limits<int>::max());
  ::mallopt(M_TOP_PAD, 64 << 20);
  // Aligned allocations, as of tensors, leave small remainders. In fast bins these keep their free
  // neighbours from merging, and the heap grows with every step.
  ::mallopt(M_MXFAST, 0);
#endif
}

}  // namespace millrace
