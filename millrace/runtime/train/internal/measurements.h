// What a preparation measures: links between workers, collectives between processes, layers. Taken
// from the cache where it is there. Of several processes all call the same in the same order and
// get one answer, so that all plan alike. One thread.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/cluster.h"
#include "millrace/core/profile.h"
#include "millrace/planning/sim/reductions.h"
#include "millrace/planning/sim/shared_cores.h"
#include "millrace/runtime/train/internal/run_checks.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

class Measurements {
 public:
  // Reads the job's configuration, data, model and, once there is one, plan at each call.
  // ResolvedRun and options outlive this.
  Measurements(const ResolvedRun& job, const PrepareOptions& options, TellNote note);

  // Hand-over and reduction between the workers.
  Cluster cluster();
  // All-reduces between the processes, each collective at two sizes.
  std::vector<CollectiveFit> collectives(const std::string& collective);
  // The cores of the leading process, whose times stand for all, and the ranks that run on them.
  SharedCores shared_cores() const;
  // Of the model at so many samples at a time, as many ranks busy here as the plan uses. It is
  // measured at no more samples than a rank will run, as far as that is known, and scaled.
  Profile profile(int64_t samples);
  // Of one microbatch of these samples; `key` names it in the cache.
  Profile probe(const std::vector<int64_t>& indices, const std::string& key);

 private:
  bool spans_processes() const {
    return options_.world != nullptr && options_.world->spans_processes();
  }
  bool leads() const { return options_.world == nullptr || options_.world->leads(); }
  std::string cache_file(const std::string& what) const;
  bool from_cache(const std::string& file, const std::function<void(const Document&)>& read) const;
  void into_cache(const std::string& file, const Value& value);
  Document shared(const std::function<std::optional<Value>()>& find,
                  const std::function<Value()>& make);
  int busy_here() const;
  int first_place() const;
  int64_t samples_of_a_rank() const;
  Profile given_profile();
  Profile measured_profile(int64_t samples);
  // `sizes` and `indices` are those of a probe, and otherwise empty.
  std::string profile_file(int64_t samples, int busy_ranks, const std::string& sizes) const;
  Profile shared_profile(int64_t samples, const std::string& sizes,
                         const std::vector<int64_t>& indices);
  Value measure_profile(const std::string& file, int64_t samples, int busy_ranks,
                        const std::vector<int64_t>& indices);

  const ResolvedRun& job_;
  const PrepareOptions& options_;
  TellNote note_;
  std::string machine_;
  // By samples and used ranks; a converted model is measured once for any number of ranks.
  std::map<std::pair<int64_t, int>, Profile> profiles_;
};

}  // namespace millrace::internal
