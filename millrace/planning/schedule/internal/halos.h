// Checks of halo actions (schedule/halo.h), for validate_lowered.cc. Used from one thread.
#pragma once

#include <cstdint>
#include <map>
#include <tuple>
#include <vector>

#include "millrace/core/schedule.h"
#include "millrace/planning/schedule/internal/places.h"

namespace millrace::internal {

class Halos {
 public:
  // Collects the halo actions, and reports those that belong to no exchange.
  Halos(Check& check, const Places& places, const LoweredSchedule& lowered);

  // Every pass of an exchanging stage has its send and its receive, in their order.
  void check();

  // A halo receive waits for the sends of the stage's other replicas.
  void add_requirements(Place place, std::vector<Place>& required) const;

 private:
  void collect(Place place);
  Place find(ActionKind kind, int stage, int64_t microbatch) const;
  Place expect(ActionKind kind, Place pass);
  void expect_order(const std::vector<Place>& places);
  void expect_delayed(Place receive);
  void check_forward(int stage, int64_t microbatch);
  void check_backward(int stage, int64_t microbatch);

  Check& check_;
  const Places& places_;
  const LoweredSchedule& lowered_;
  // Halo actions, RECV_F and SEND_B of exchanging stages, by kind, stage and microbatch.
  std::map<std::tuple<ActionKind, int, int64_t>, Place> actions_;
  std::vector<Place> last_pass_;  // of each rank
};

}  // namespace millrace::internal
