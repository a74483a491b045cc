// Moves the pages of any file mapping into and out of resident memory, also of a private and
// writable one that another library has made. No value changes. Any thread.
#pragma once

#include <span>

namespace millrace {

// Returns false if the file cannot supply them, as when it has been truncated.
bool read_pages(std::span<const char> bytes);

// Drops the pages that lie wholly within `bytes` and that a file can supply again. Written and
// anonymous pages stay. No other thread may write these bytes meanwhile.
void drop_clean_pages(std::span<const char> bytes);

}  // namespace millrace
