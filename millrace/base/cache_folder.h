// The room in the cache folder, and the limit on what stays there between runs. Several processes,
// also of different hosts, may share the folder.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>

namespace millrace {

inline constexpr const char* kCacheLimitVariable = "MILLRACE_CACHE_BYTES";

// Returns the free bytes on the folder's file system, or 0 if the folder cannot be written. The
// folder need not exist yet.
int64_t writable_bytes(const std::string& folder);

// Whether the folder is on tmpfs or ramfs, whose pages the system cannot reclaim.
bool is_memory_backed(const std::string& folder);

// Returns the value of kCacheLimitVariable, or 32 GB. Throws Error(kInvalidArgument).
int64_t cache_limit_bytes();

// Deletes the cached weights and conversions that are unused for 30 days, and then the least
// recently used ones until at most `bytes` remain. Spares files that were used after `spare_since`,
// and those on which a process holds a lock. Returns the bytes that remain.
int64_t trim_cache(const std::filesystem::path& folder, int64_t bytes,
                   std::filesystem::file_time_type spare_since);

}  // namespace millrace
