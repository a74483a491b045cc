// Collectives on plain values between the processes of a World. Values arrive bit for bit;
// value_bytes.h lists their types. Tensors go between ranks instead.
//
// Every process makes the same calls with the same types, in the same order, from its main thread.
// Each call is one round trip through process 0, and blocks until all have made it. After
// `timeout_s` it throws Error(kTimeout), which names who is missing.
#pragma once

#include <algorithm>
#include <cstddef>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/value_bytes.h"
#include "millrace/comm/world.h"

namespace millrace {

// A World& or a World*. Null stands for a single process.
struct OptionalWorld {
  OptionalWorld(World& given) : pointer(&given) {}
  OptionalWorld(World* given) : pointer(given) {}

  World* pointer;
};

namespace value_bytes {

template <typename T>
std::vector<T> decode_each(std::vector<std::string> messages) {
  std::vector<T> values;
  for (std::string& message : messages) {
    values.push_back(decode<T>(std::exchange(message, {})));  // frees it: traces are large
  }
  return values;
}

}  // namespace value_bytes

inline void barrier(OptionalWorld world, double timeout_s) {
  if (world.pointer != nullptr) {
    world.pointer->exchange("", timeout_s);
  }
}

// Every process's value, by process, in every process. For small values.
template <typename T>
std::vector<T> all_gather(OptionalWorld world, const T& own, double timeout_s) {
  if (world.pointer == nullptr) {
    return std::vector<T>(1, own);
  }
  return value_bytes::decode_each<T>(world.pointer->exchange(value_bytes::encode(own), timeout_s));
}

// The same in process 0, and empty in the others. The values may be large.
template <typename T>
std::vector<T> gather(OptionalWorld world, const T& own, double timeout_s) {
  if (world.pointer == nullptr) {
    return std::vector<T>(1, own);
  }
  return value_bytes::decode_each<T>(world.pointer->gather(value_bytes::encode(own), timeout_s));
}

// Process 0's value, in every process. The others' `value` is ignored.
template <typename T>
T broadcast(OptionalWorld world, const T& value, double timeout_s) {
  if (world.pointer == nullptr) {
    return value;
  }
  const std::string bytes = world.pointer->broadcast(
      world.pointer->leads() ? value_bytes::encode(value) : std::string(), timeout_s);
  return value_bytes::decode<T>(bytes);
}

// Folds the values in process order with `T combine(T, const T&)`, so all get the same bits.
template <typename T, typename Combine>
T all_reduce(OptionalWorld world, const T& own, const Combine& combine, double timeout_s) {
  const std::vector<T> all = all_gather(world, own, timeout_s);
  T result = all.at(0);
  for (std::size_t process = 1; process < all.size(); ++process) {
    result = combine(std::move(result), all[process]);
  }
  return result;
}

template <typename T>
T all_reduce_min(OptionalWorld world, const T& own, double timeout_s) {
  return all_reduce(
      world, own, [](const T& a, const T& b) -> T { return std::min(a, b); }, timeout_s);
}

template <typename T>
T all_reduce_max(OptionalWorld world, const T& own, double timeout_s) {
  return all_reduce(
      world, own, [](const T& a, const T& b) -> T { return std::max(a, b); }, timeout_s);
}

// Whether `flag` is set in any process.
inline bool any_process(OptionalWorld world, bool flag, double timeout_s) {
  return all_reduce_max(world, flag, timeout_s);
}

// Whether the values of all processes compare equal.
template <typename T>
bool all_equal(OptionalWorld world, const T& own, double timeout_s) {
  const std::vector<T> all = all_gather(world, own, timeout_s);
  return std::count(all.begin(), all.end(), own) == std::ssize(all);
}

}  // namespace millrace
