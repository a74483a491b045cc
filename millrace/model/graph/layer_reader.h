// Reads a layer of a converted model's manifest (docs/model-folder.md) into a GraphLayer.
#pragma once

#include <map>
#include <string>

#include "millrace/model/graph/converted.h"

namespace millrace::internal {

// `previous`: the outputs of the layer before. `owners` has the first layer that lists each
// parameter or buffer, and gains this layer's.
LayerPtr read_converted_layer(Reader& reader, const ConvertedParts& parts,
                              const TensorSpecs& previous,
                              const std::vector<std::size_t>& differentiated,
                              std::map<std::string, std::string>& owners);

}  // namespace millrace::internal
