// Reads a layer of a converted model's manifest (docs/model-folder.md) into a GraphLayer.
#pragma once

#include <map>
#include <string>

#include "millrace/model/convert/converted.h"
#include "millrace/model/quantized_matrix.h"

namespace millrace::internal {

// A constant whose values are decoded from codes.
struct QuantizedConstant {
  at::ScalarType read_as;  // uint8 if the constant is the codes, or else one of kQuantizingDtypes
  std::string format;
  int64_t columns;
  Roundings roundings;
  at::ScalarType dtype;  // that the graphs expect
};

struct LayerUse {
  std::vector<std::size_t> differentiated;  // the model's inputs that get gradients
  at::ScalarType dtype;                     // in which workers keep the trained parameters
  bool in_calls;                            // see called_model.h
  std::map<std::string, QuantizedConstant> quantized;
};

// `previous`: the outputs of the layer before. `owners` has the first layer that lists each
// parameter or buffer, and gains this layer's.
LayerPtr read_converted_layer(Reader& reader, const ConvertedParts& parts,
                              const TensorSpecs& previous, const LayerUse& use,
                              std::map<std::string, std::string>& owners);

// Reads `entry`, which tells how the layer of `reader` runs on a part of each sequence. `owners`
// are those before that layer.
SequenceLayer read_sequence_layer(Reader& entry, Reader& reader, const ConvertedParts& parts,
                                  const TensorSpecs& previous, const LayerUse& use,
                                  std::map<std::string, std::string> owners);

}  // namespace millrace::internal
