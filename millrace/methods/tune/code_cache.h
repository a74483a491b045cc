// The compiled kernels that this user's `millrace tune` has stored. It is the only place from which
// a run loads code, and no plan or tuning record can name a file in it or elsewhere.
//
// An entry is a shared library, followed by the processor's name, the source, and a checksum. The
// source is generated again for loading, so an entry of another version is never loaded.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/descriptor.h"
#include "millrace/methods/tune/compiler.h"
#include "millrace/methods/tune/record.h"

namespace millrace::tune {

class CodeCache {
 public:
  CodeCache(const std::string& cache_dir, std::string processor);

  // Creates the folder if need be. Throws Error(kBadFile) if load() would refuse it.
  void create() const;
  void store(const GeneratedKernel& kernel) const;
  // Throws Error(kBadFile) if the entry is missing or damaged, or if it or the folder is a link,
  // belongs to another user, or can be written by others.
  kernels::CompiledKernel load(const KernelSource& source) const;

 private:
  Descriptor open_folder() const;
  std::string label_of(const KernelSource& source) const;
  std::string name_of(const KernelSource& source) const;

  std::string folder_;
  std::string processor_;
};

struct LoadedWinners {
  int64_t count = 0;
  std::vector<std::string> failures{};  // the precompiled kernel runs in their place
};

// Makes this process run the generated code of those records that won with one of `schedules`.
LoadedWinners load_winners(const CodeCache& cache, const std::vector<TuningRecord>& records,
                           const KernelSchedules& schedules);

}  // namespace millrace::tune
