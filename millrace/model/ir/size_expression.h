// Sizes of a converted model as expressions in symbols, such as the batch size and the sequence
// length (docs/model-folder.md). Immutable once parsed.
#pragma once

#include <c10/core/Scalar.h>
#include <c10/util/ArrayRef.h>

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace {

// The value of each symbol, in the order of the names that an expression was parsed with.
using SymbolValues = c10::ArrayRef<int64_t>;

class SizeExpression {
 public:
  // Throws Error(kBadFile) for an unknown symbol or operation.
  SizeExpression(const Value& value, const std::vector<std::string>& symbols);

  // An integer, unless a division or a floating-point operand is involved. Conditions are 0 or 1.
  c10::Scalar evaluate(SymbolValues values) const;
  // Such as "mul(B, 12)".
  std::string text() const;
  bool operator==(const SizeExpression& other) const;

  struct Operation;

 private:
  const Operation* operation_ = nullptr;
  std::vector<SizeExpression> operands_;
  int symbol_ = -1;
  std::string symbol_name_;
  c10::Scalar number_;
};

}  // namespace millrace
