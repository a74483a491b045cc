#include "millrace/model/ir/size_expression.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <string_view>

namespace millrace {

// Sizes are far below 2^53, so all arithmetic is done in double precision.
struct SizeExpression::Operation {
  enum class Result { kLikeOperands, kInteger, kFloat };
  std::string_view name;
  std::size_t num_operands;  // 0: one or more, combined from the left
  Result result;
  double (*apply)(double, double);
};

namespace {

using SizeOperation = SizeExpression::Operation;

const SizeOperation* find_size_operation(std::string_view name) {
  using enum SizeOperation::Result;
  static const auto operations = std::to_array<SizeOperation>({
      {"add", 0, kLikeOperands, [](double a, double b) { return a + b; }},
      {"mul", 0, kLikeOperands, [](double a, double b) { return a * b; }},
      {"min", 0, kLikeOperands, [](double a, double b) { return std::min(a, b); }},
      {"max", 0, kLikeOperands, [](double a, double b) { return std::max(a, b); }},
      {"and", 0, kInteger, [](double a, double b) { return a != 0 && b != 0 ? 1.0 : 0.0; }},
      {"or", 0, kInteger, [](double a, double b) { return a != 0 || b != 0 ? 1.0 : 0.0; }},
      {"floordiv", 2, kLikeOperands, [](double a, double b) { return std::floor(a / b); }},
      {"mod", 2, kLikeOperands, [](double a, double b) { return a - b * std::floor(a / b); }},
      {"truediv", 2, kFloat, [](double a, double b) { return a / b; }},
      {"pow", 2, kLikeOperands, [](double a, double b) { return std::pow(a, b); }},
      {"eq", 2, kInteger, [](double a, double b) { return a == b ? 1.0 : 0.0; }},
      {"ne", 2, kInteger, [](double a, double b) { return a != b ? 1.0 : 0.0; }},
      {"lt", 2, kInteger, [](double a, double b) { return a < b ? 1.0 : 0.0; }},
      {"le", 2, kInteger, [](double a, double b) { return a <= b ? 1.0 : 0.0; }},
      {"floor", 1, kInteger, [](double a, double) { return std::floor(a); }},
      {"ceil", 1, kInteger, [](double a, double) { return std::ceil(a); }},
      {"trunc", 1, kInteger, [](double a, double) { return std::trunc(a); }},
      {"float", 1, kFloat, [](double a, double) { return a; }},
      {"not", 1, kInteger, [](double a, double) { return a == 0 ? 1.0 : 0.0; }},
  });
  const auto* found = std::ranges::find(operations, name, &SizeOperation::name);
  return found == operations.end() ? nullptr : found;
}

}  // namespace

SizeExpression::SizeExpression(const Value& value, const std::vector<std::string>& symbols) {
  if (value.kind == Value::Kind::kInteger) {
    number_ = value.integer;
    return;
  }
  if (value.kind == Value::Kind::kFloat) {
    number_ = value.number;
    return;
  }
  const auto symbol = std::ranges::find(symbols, value.string);
  if (value.kind == Value::Kind::kString && symbol != symbols.end()) {
    symbol_ = static_cast<int>(symbol - symbols.begin());
    symbol_name_ = *symbol;
    return;
  }
  if (value.array.size() > 1) {
    operation_ = find_size_operation(value.array.front().string);
  }
  if (operation_ == nullptr ||
      (operation_->num_operands != 0 && operation_->num_operands + 1 != value.array.size())) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected a size expression, found {:.80}", to_json(value, -1)));
  }
  for (std::size_t i = 1; i < value.array.size(); ++i) {
    operands_.emplace_back(value.array[i], symbols);
  }
}

c10::Scalar SizeExpression::evaluate(SymbolValues values) const {
  if (operation_ == nullptr) {
    return symbol_ < 0 ? number_ : c10::Scalar(values.at(static_cast<std::size_t>(symbol_)));
  }
  double result = 0;
  bool integers = true;
  for (std::size_t i = 0; i < operands_.size(); ++i) {
    const c10::Scalar operand = operands_[i].evaluate(values);
    integers = integers && !operand.isFloatingPoint();
    result = i == 0 ? operand.toDouble() : operation_->apply(result, operand.toDouble());
  }
  if (operation_->num_operands == 1) {
    result = operation_->apply(result, 0);
  }
  using enum Operation::Result;
  const bool integer =
      operation_->result == kInteger || (operation_->result == kLikeOperands && integers);
  constexpr double kLargest = 0x1p62;
  // A negative power, an overflow and a division by zero stay floating-point.
  if (integer && std::abs(result) < kLargest && result == std::floor(result)) {
    return static_cast<int64_t>(result);
  }
  return result;
}

std::string SizeExpression::text() const {
  if (operation_ == nullptr) {
    return symbol_ < 0 ? fmt::format("{}", number_.toDouble()) : symbol_name_;
  }
  std::string operands;
  for (const SizeExpression& operand : operands_) {
    operands += (operands.empty() ? "" : ", ") + operand.text();
  }
  return fmt::format("{}({})", operation_->name, operands);
}

bool SizeExpression::operator==(const SizeExpression& other) const {
  return operation_ == other.operation_ && operands_ == other.operands_ &&
         symbol_ == other.symbol_ && number_.toDouble() == other.number_.toDouble();
}

}  // namespace millrace
