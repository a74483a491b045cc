#include "millrace/api/process_setup.h"

#include <utility>

#include "millrace/data/dataset.h"
#include "millrace/model/model.h"
#include "millrace/planning/config/catalog.h"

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

}  // namespace millrace
