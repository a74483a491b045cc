// RuleMemory: what an exchange rule carries from one segment to the next, each thing by a name. A
// checkpoint takes it out of every replica's rule and a resumed run puts it back, both through
// Rule::keep(), so that a rule names each thing once.
//
// Torch-free. `exchange` makes one that saves and one that loads; used from one thread.
#pragma once

#include <concepts>
#include <cstdint>
#include <string_view>
#include <vector>

#include "millrace/planning/rule/port.h"

namespace millrace {

class RuleMemory {
 public:
  virtual ~RuleMemory() = default;

  // A vector of the rule's own. Null: the rule has not made it yet; then nothing is saved, and
  // loading makes it, of `size` elements, at `port`. Throws Error(kBadFile) when what was saved has
  // another size or dtype.
  virtual void vector(std::string_view name, Vector*& vector, int64_t size, Port& port) = 0;
  // Numbers that float64 holds, as many as there are. Loading leaves alone what was not saved.
  virtual void numbers(std::string_view name, std::vector<double>& values) = 0;

  // One number: a double, a count below 2^53, true or false.
  template <class T>
  requires std::integral<T> || std::floating_point<T>
  void number(std::string_view name, T& value) {
    std::vector<double> values = {static_cast<double>(value)};
    numbers(name, values);
    if (values.size() == 1) {
      value = static_cast<T>(values.front());
    }
  }
};

}  // namespace millrace
