// Everything that can be named in run.toml or on the command line, by kind. Built from the
// registries and, for folders that need libtorch, from their builtin.def files alone.
#pragma once

#include <string>
#include <utility>
#include <vector>

namespace millrace {

struct CatalogItem {
  std::string name;
  std::string text;
  // More facts in order: {"formula", "..."}, {"options", "depth=8 width=256"}, {"conserves", ...}.
  std::vector<std::pair<std::string, std::string>> facts;
};

struct CatalogKind {
  // "schedules", "policies", "rules", "planners", "models", "datasets",
  // "optimizers", "lr-schedules", "collectives", "codecs", "engines"
  std::string kind;
  std::vector<CatalogItem> items;
};

const std::vector<CatalogKind>& catalog();
// For a program that brings more of a kind than the builtins: replaces all items of a kind that
// there is. Not thread-safe.
void set_catalog_items(const std::string& kind, std::vector<CatalogItem> items);
// The singular is accepted too. Throws Error(kInvalidArgument) with the nearest name.
const CatalogKind& find_kind(const std::string& kind);
// The same for an item; the message lists what there is.
const CatalogItem& find_item(const CatalogKind& kind, const std::string& name);

}  // namespace millrace
