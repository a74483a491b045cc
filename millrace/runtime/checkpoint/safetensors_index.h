// Weights in one safetensors file or in several with an index, as Transformers writes them.
#pragma once

#include <map>
#include <string>

#include "millrace/base/document.h"
#include "millrace/model/model.h"

namespace millrace {

// The `weight_map` of an index: the file of each tensor, relative to the index's folder. Throws
// Error(kBadFile) if there is none, or if a file lies outside that folder.
std::map<std::string, std::string> weight_map_from(const Document& index);

// All tensors, mapped and not read (model/mapped_tensor.h). `path` is a safetensors file, an index
// (*.json), or a folder that holds one of them. Throws Error(kBadFile) naming the file that is
// missing, truncated or damaged.
StateDict map_weights(const std::string& path);

}  // namespace millrace
