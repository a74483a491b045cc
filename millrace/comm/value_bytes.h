// The byte form of the values that processes exchange (world_collectives.h). Numbers keep their
// bits. It is no file format: it depends on the build's byte order and struct layout.
//
// A value is a number, an enum, a struct of these, a std::string, or a std::vector, std::map,
// std::optional, std::pair or std::tuple of values. A struct must not hold pointers.
#pragma once

#include <cstdint>
#include <cstring>
#include <iterator>
#include <optional>
#include <string>
#include <string_view>
#include <tuple>
#include <type_traits>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::value_bytes {

template <typename T>
concept Optional = std::is_same_v<T, std::optional<typename T::value_type>>;
template <typename T>
concept Tuple = requires {
  std::tuple_size<T>::value;
};
template <typename T>
concept Container = requires(T items) {
  items.clear();
  items.begin();
};
template <typename T>
concept Map = Container<T> && std::is_object_v<typename T::mapped_type>;
// Copied as one block.
template <typename T>
concept NumberArray = Container<T> && std::contiguous_iterator<typename T::iterator> &&
    std::is_arithmetic_v<typename T::value_type>;

inline void check_framing(bool fits) {
  if (!fits) {
    throw Error(ErrorCode::kPeerLost,
                "a process answered another call; all processes must make the same calls");
  }
}

inline void take_block(std::string_view& bytes, void* block, std::size_t size) {
  check_framing(size <= bytes.size());
  if (size > 0) {
    std::memcpy(block, bytes.data(), size);
  }
  bytes.remove_prefix(size);
}

template <typename T>
void append_value(std::string& bytes, const T& value) {
  if constexpr (Optional<T>) {
    append_value(bytes, value.has_value());
    if (value) {
      append_value(bytes, *value);
    }
  } else if constexpr (Tuple<T>) {
    std::apply([&bytes](const auto&... parts) { (append_value(bytes, parts), ...); }, value);
  } else if constexpr (NumberArray<T>) {
    append_value<uint64_t>(bytes, value.size());
    bytes.append(reinterpret_cast<const char*>(value.data()),
                 value.size() * sizeof(typename T::value_type));
  } else if constexpr (Container<T>) {
    append_value<uint64_t>(bytes, value.size());
    for (const auto& item : value) {
      append_value(bytes, item);
    }
  } else {
    static_assert(std::is_trivially_copyable_v<T> && !std::is_pointer_v<T> &&
                      !std::is_same_v<T, std::string_view>,
                  "this type cannot be sent to another process");
    T copy = value;
#if __has_builtin(__builtin_clear_padding)
    __builtin_clear_padding(&copy);  // JoinedWorld sends equal bytes only once
#endif
    bytes.append(reinterpret_cast<const char*>(&copy), sizeof(T));
  }
}

// Fills `value`, which is empty, from the front of `bytes`.
template <typename T>
void take_value(std::string_view& bytes, T& value) {
  if constexpr (Optional<T>) {
    uint8_t present = 0;
    take_value(bytes, present);
    if (present != 0) {
      take_value(bytes, value.emplace());
    }
  } else if constexpr (Tuple<T>) {
    std::apply([&bytes](auto&... parts) { (take_value(bytes, parts), ...); }, value);
  } else if constexpr (Container<T>) {
    uint64_t size = 0;
    take_value(bytes, size);
    check_framing(size <= bytes.size());
    if constexpr (NumberArray<T>) {
      value.resize(size);
      take_block(bytes, value.data(), size * sizeof(typename T::value_type));
    } else if constexpr (Map<T>) {
      for (; size > 0; --size) {
        typename T::key_type key{};
        take_value(bytes, key);
        take_value(bytes, value[key]);
      }
    } else {
      for (; size > 0; --size) {
        typename T::value_type item{};
        take_value(bytes, item);
        value.insert(value.end(), std::move(item));
      }
    }
  } else {
    take_block(bytes, &value, sizeof(T));
  }
}

template <typename T>
std::string encode(const T& value) {
  std::string bytes;
  append_value(bytes, value);
  return bytes;
}

// Throws Error(kPeerLost) unless `bytes` hold exactly one T.
template <typename T>
T decode(std::string_view bytes) {
  T value{};
  take_value(bytes, value);
  check_framing(bytes.empty());
  return value;
}

}  // namespace millrace::value_bytes
