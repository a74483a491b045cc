// Emulation: devices and links that are not there, for a session (see docs/emulation.md). Made from
// what the prediction is made from, so that both speak of the same times and bytes.
//
// Immutable but for abort(), which any thread may call; shared by all ranks of a process.
//
// - Emulation has three hooks. model/emulated builds a model from a profile's shapes,
//   worker/emulated_device delays actions, and comm/shaped delays messages and reductions. They
//   use the simulator's stage costs, cluster and link reservations (core/links).
// - A rule reports its compute cost to the port, which delays the result by that time. The worker
//   sleeps once per action, not per layer, because every sleep overshoots by tens of microseconds.
//   A message's arrival time travels as a second message, so emulation works with any backend.
//   Transient slowdowns are a pure function of the device and its step, shared with the simulator.
//   They affect only the passes.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/comm/shaped/shaped.h"
#include "millrace/core/cluster.h"
#include "millrace/core/emulate_config.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/trace.h"
#include "millrace/model/model.h"
#include "millrace/runtime/worker/emulated_device.h"

namespace millrace {

// What is emulated, independent of a plan.
struct EmulationConfig {
  double time_scale = 1;
  std::optional<Profile> profile;  // to wait by; without, the model computes
  Cluster cluster;                 // devices' speeds; links, those that are not shaped being free
  EmulateConfig spells;            // for spell_slowdown()
};

// From [emulate] and the cluster that the prediction is made for; `measured` when that was measured
// on this machine, whose links need no emulation: then only those that [emulate] names are shaped.
// Reads the profile's file.
EmulationConfig emulation_config(const EmulateConfig& config, const Cluster& cluster,
                                 bool measured);

// Whether any device computes otherwise than this machine does. If so an action ends when its
// device says, all layers' gradients at once: no rule reduces some of them while a backward goes
// on.
bool emulates_devices(const EmulationConfig& config);

class Emulation {
 public:
  // `model` is the one that runs: where it is emulated, its tensors are smaller than they count.
  Emulation(EmulationConfig config, const Plan& plan, const Model& model);

  // The engine's communicator of one rank, its links shaped.
  std::unique_ptr<Communicator> shape(std::unique_ptr<Communicator> engine);
  std::optional<EmulatedDevice> device(int rank) const;  // none unless emulates_devices()

  // Ends every wait, beside the engine's own abort.
  void abort(const Error& cause) { abort_.raise(cause); }

  // Deadline of a wait on another rank: all that a wait is for lasts longer.
  double timeout_s(double configured_s) const;

  double time_scale() const { return config_.time_scale; }
  // The size of a stage's parameters in the model that runs, over the size that they count as.
  double parameter_scale(int stage, at::ScalarType dtype) const;
  // Measured times become the emulated devices' own.
  void unscale(Trace& trace) const;

 private:
  void find_tensors(const std::vector<std::vector<int>>& layers, const Model& model);
  double message_bytes(const MessageTag& tag, const at::Tensor& tensor) const;
  double reduction_bytes(int stage, const at::Tensor& tensor) const;

  // What a stage costs; all zero without a profile.
  struct StageFacts {
    StageSeconds seconds;
    double parameter_bytes = 0;
    double flat_elements = 0;
  };

  EmulationConfig config_;
  std::vector<StageFacts> stages_;
  // Bytes of a sample of each tensor that a link carries, and of its gradient, by layer.
  std::map<StageLink, std::vector<double>> sample_bytes_;
  std::vector<std::vector<int>> rank_stages_;
  ShapedNetwork network_;
  AbortFlag abort_;
};

}  // namespace millrace
