// CallProgram: a converted model, divided and scheduled by a plan, whose weights belong to the
// caller. It holds no tensor between passes. Two phases may use it at once if they have the same
// tensors, and take turns (call/core_turns.h).
#pragma once

#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/schedule.h"
#include "millrace/core/weight_buckets.h"
#include "millrace/model/device.h"
#include "millrace/model/frozen_tensors.h"
#include "millrace/model/stage.h"
#include "millrace/runtime/stage/neighbours.h"

namespace millrace {

struct CallStage {
  CallStage(const Model& model, const std::vector<int>& own_layers,
            const std::vector<int>& stage_of_layer, StagePart part, at::Device device)
      : layers(own_layers),
        stage(model, own_layers, std::move(part), device),
        borders(model, stage, stage_of_layer) {}

  std::vector<int> layers;  // of the model
  Stage stage;
  StageBorders borders;
  std::set<int64_t> microbatches;      // that this rank runs
  bool backward_follows = false;       // LayerContext's, when the whole schedule runs at once
  std::vector<FrozenTensor> streamed;  // those of CallOptions that it reads
  // The ranks that divide its sequences, or none, and this one's place among them. All of them
  // compute the whole gradients, and the first returns the results.
  std::vector<int> parts;
  int part = 0;
};

struct CallOptions {
  BoundaryCodec boundary_codec{};
  // The tensors that this process's stages and the batch's statistics read, if not all.
  std::optional<std::set<std::string>> tensors{};
  // By local rank, all of one type. A stage copies what it reads from another of them. If this is
  // empty, the program computes on the device of the model's tensors, and a GPU gets one rank.
  std::map<int, at::Device> devices{};
  // Constants in host memory that are loaded for one stage at a time (internal/weight_stream.h).
  std::set<std::string> streamed{};
  // By layer, or empty: the sparsifier's ratio on the link to a stage that this layer starts. A
  // link of ratio 1 stays uncompressed.
  std::vector<int64_t> link_ratios{};
  // The weights that processes exchange, and the codec of their gradients, which may be null.
  // The model gives the weights their sizes and dtypes.
  std::vector<SharedWeight> shared_weights{};
  std::shared_ptr<const Codec> gradient_codec{};
};

class CallProgram {
 public:
  // `local_ranks` are those of this process. Throws Error(kUnsupported) for a plan that needs to
  // own the weights: one without a flush, with ZeRO, or with tensor parallelism.
  CallProgram(Model model, Plan plan, const std::vector<int>& local_ranks,
              const CallOptions& options = {});
  CallProgram(const CallProgram&) = delete;
  CallProgram& operator=(const CallProgram&) = delete;

  const Model& model() const { return model_; }
  at::Device device_of(int rank) const { return devices_.at(rank); }
  // On which a rank with streamed constants copies them to its GPU.
  const DeviceStream& loading_stream_of(int rank) const { return loading_streams_.at(rank); }
  // Those on which the stages compute or the tensors may be. Empty on the CPU.
  const std::vector<at::Device>& gpus() const { return gpus_; }
  const Plan& plan() const { return plan_; }
  const LoweredSchedule& schedule() const { return schedule_; }
  const LinkCodecs& codecs() const { return codecs_; }
  const std::vector<WeightBucket>& weight_buckets() const { return weight_buckets_; }
  const Codec* gradient_codec() const { return gradient_codec_.get(); }
  // Empty unless a codec of this process has lost much of a tensor (collective/codec_monitor.h).
  std::string codec_warning() const;
  int64_t num_microbatches() const { return schedule_.microbatches_per_step; }  // of all replicas
  // Whether the time of a pass depends on the data, because its graphs skip dead rows on the CPU.
  bool skips_rows() const { return skips_rows_; }
  // Whether its graphs have operators of other libraries, which may run Python.
  bool has_extensions() const { return has_extensions_; }
  const std::vector<int>& ranks() const { return ranks_; }  // local ones that hold a stage
  const std::map<int, CallStage>& stages_of(int rank) const { return stages_.at(rank); }
  bool runs_microbatch(int64_t microbatch) const;  // on a local rank

  // While this lives, the graphs read their constants from `tensors`. Throws
  // Error(kInvalidArgument) unless these are contiguous and have the manifest's shapes and dtypes,
  // and the devices that they had at first, or else are on the ranks' GPUs.
  class Binding {
   public:
    Binding(const CallProgram& program, const StateDict& tensors);
    ~Binding();
    Binding(const Binding&) = delete;
    Binding& operator=(const Binding&) = delete;

   private:
    const CallProgram& program_;
  };

 private:
  void make_codecs(const CallOptions& options, const std::vector<std::vector<int>>& layers);
  void unbind() const;

  Model model_;
  Plan plan_;
  std::map<int, at::Device> devices_;  // by local rank
  std::map<int, DeviceStream> loading_streams_;
  std::vector<at::Device> gpus_;
  bool skips_rows_ = false;
  bool has_extensions_ = false;
  LoweredSchedule schedule_;
  LinkCodecs codecs_;
  std::vector<WeightBucket> weight_buckets_;
  std::shared_ptr<const Codec> gradient_codec_;
  mutable std::mutex binding_mutex_;
  mutable int num_bindings_ = 0;
  mutable Tensors blanks_;  // that stand for the model's tensors while none are bound
  mutable std::mutex warning_mutex_;
  std::string codec_warning_;
  std::optional<std::set<std::string>> bound_;  // CallOptions::tensors
  std::vector<int> ranks_;
  std::map<int, std::map<int, CallStage>> stages_;  // by rank and stage
};

}  // namespace millrace
