#include "millrace/planning/rule/arithmetic.h"

#include <algorithm>
#include <type_traits>

#include "millrace/base/error.h"

namespace millrace {
namespace {

// Begins a pass over both. Returns their device's operators, or null if both are on the host.
const DeviceArithmetic* begin_pass(Port& port, const Vector& to, const Vector& from) {
  MILLRACE_CHECK(to.size == from.size && to.is_double == from.is_double,
                 "the vectors differ in size or dtype");
  port.charge(to.size);
  return to.device != nullptr ? to.device : from.device;
}

// body(to, from) on the elements of both.
template <class From, class Body>
void visit_pair(Vector& to, From& from, const Body& body) {
  visit(to, [&](auto values) {
    using T = typename decltype(values)::element_type;
    using Other = std::conditional_t<std::is_const_v<From>, const T, T>;
    auto* other = static_cast<Other*>(from.data);
    for (std::size_t i = 0; i < values.size(); ++i) {
      body(values[i], other[i]);
    }
  });
}

void fill_elements(Vector& to, double value) {
  if (to.device != nullptr) {
    return to.device->fill(to, value);
  }
  visit(to, [&](auto values) {
    std::fill(values.begin(), values.end(),
              static_cast<typename decltype(values)::element_type>(value));
  });
}

}  // namespace

void fill(Port& port, Vector& to, double value) {
  port.charge(to.size);
  fill_elements(to, value);
}

void copy(Port& port, Vector& to, const Vector& from) {
  if (to.data != nullptr && to.data == from.data) {
    return;
  }
  if (const DeviceArithmetic* device = begin_pass(port, to, from)) {
    return device->copy_scaled(to, 1, from, {0, to.size});
  }
  visit_pair(to, from, [](auto& a, auto b) { a = b; });
}

void move(Port& port, Vector& to, Vector& from) {
  if (const DeviceArithmetic* device = begin_pass(port, to, from)) {
    device->copy_scaled(to, 1, from, {0, to.size});
    return fill_elements(from, 0);
  }
  visit_pair(to, from, [](auto& a, auto& b) {
    a = b;
    b = 0;
  });
}

void copy_scaled(Port& port, Vector& to, double factor, const Vector& from) {
  if (const DeviceArithmetic* device = begin_pass(port, to, from)) {
    return device->copy_scaled(to, factor, from, {0, to.size});
  }
  visit_pair(to, from, [factor](auto& a, auto b) {
    a = static_cast<std::remove_cvref_t<decltype(a)>>(factor) * b;
  });
}

void add(Port& port, Vector& to, const Vector& from) {
  if (const DeviceArithmetic* device = begin_pass(port, to, from)) {
    return device->combine(to, 1, to, 1, from);
  }
  visit_pair(to, from, [](auto& a, auto b) { a += b; });
}

void subtract(Port& port, Vector& to, const Vector& from) {
  if (const DeviceArithmetic* device = begin_pass(port, to, from)) {
    return device->combine(to, 1, to, -1, from);
  }
  visit_pair(to, from, [](auto& a, auto b) { a -= b; });
}

void scale(Port& port, Vector& to, double factor) {
  if (const DeviceArithmetic* device = begin_pass(port, to, to)) {
    return device->copy_scaled(to, factor, to, {0, to.size});
  }
  visit(to, [&](auto values) {
    const auto f = static_cast<typename decltype(values)::element_type>(factor);
    for (auto& value : values) {
      value *= f;
    }
  });
}

void add_scaled(Port& port, Vector& to, double factor, const Vector& from) {
  if (const DeviceArithmetic* device = begin_pass(port, to, from)) {
    return device->combine(to, 1, to, factor, from);
  }
  visit_pair(to, from, [factor](auto& a, auto b) {
    a += static_cast<std::remove_cvref_t<decltype(a)>>(factor) * b;
  });
}

void sum(Port& port, Vector& to, const Vector& a, const Vector& b) {
  MILLRACE_CHECK(a.size == b.size && a.is_double == b.is_double,
                 "the vectors differ in size or dtype");
  if (const DeviceArithmetic* device = begin_pass(port, to, a.device != nullptr ? a : b)) {
    return device->combine(to, 1, a, 1, b);
  }
  visit(to, [&](auto values) {
    using T = typename decltype(values)::element_type;
    const T* x = static_cast<const T*>(a.data);
    const T* y = static_cast<const T*>(b.data);
    for (std::size_t i = 0; i < values.size(); ++i) {
      values[i] = x[i] + y[i];
    }
  });
}

void move_towards(Port& port, Vector& to, const Vector& goal, double share) {
  if (const DeviceArithmetic* device = begin_pass(port, to, goal)) {
    return device->move_towards(to, goal, share);
  }
  visit_pair(to, goal, [share](auto& a, auto b) {
    a -= static_cast<std::remove_cvref_t<decltype(a)>>(share) * (a - b);
  });
}

void mix(Port& port, Vector& to, double a, double b, const Vector& other) {
  if (const DeviceArithmetic* device = begin_pass(port, to, other)) {
    return device->combine(to, a, to, b, other);
  }
  visit_pair(to, other, [a, b](auto& x, auto y) {
    using T = std::remove_cvref_t<decltype(x)>;
    x = static_cast<T>(a) * x + static_cast<T>(b) * y;
  });
}

}  // namespace millrace
