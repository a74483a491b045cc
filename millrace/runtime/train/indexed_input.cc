#include "millrace/runtime/train/indexed_input.h"

#include <vector>

namespace millrace {

#define INDEXED_INPUT(symbol) extern const IndexedInput symbol;
#include "millrace/methods/registered.def"
#undef INDEXED_INPUT

const IndexedInput* find_indexed_input(const Model& model) {
  static const std::vector<const IndexedInput*> all = {
#define INDEXED_INPUT(symbol) &symbol,
#include "millrace/methods/registered.def"
#undef INDEXED_INPUT
  };
  for (const IndexedInput* input : all) {
    if (input->applies(model)) {
      return input;
    }
  }
  return nullptr;
}

}  // namespace millrace
