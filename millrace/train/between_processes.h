// What the processes of a run share beside their ranks' messages: tensors, and the batches of a
// stream. Each process makes the same calls, from the thread that calls the trainer.
#pragma once

#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/checkpoint/named_tensor.h"
#include "millrace/comm/world.h"
#include "millrace/data/stream.h"
#include "millrace/model/model.h"
#include "millrace/runtime/failure.h"

namespace millrace {

// Every process's tensors, in the order of processes. Not during a segment.
std::vector<NamedTensor> all_gather(World& world, const std::vector<NamedTensor>& own);

// Process 0's tensors, in every process.
StateDict broadcast_tensors(World& world, const StateDict& tensors);

// Only process 0 runs `work`. If that throws, all throw RecoverableError.
void in_process_0(World& world, const std::function<void()>& work);
// The earliest failure in any process's log.
std::optional<Error> first_failure(World& world, const FailureLog& log);

// Whether the tensors have the same shapes and bytes in all processes.
bool equal_everywhere(World& world, const Tensors& tensors);

// Overwrites a converted model's initial tensors with those of process 0, as DDP does, so that
// processes need not seed alike. Throws Error(kInvalidArgument) if their models differ.
void broadcast_initial_weights(World& world, const Model& model);

// One epoch of process 0's stream in every process. The others' streams are not read, so shuffling
// and random augmentation cannot differ between them.
class SharedEpoch final : public BatchStream {
 public:
  // `world`: null for one process. Both outlive this. `check` sees each batch in process 0.
  // An evaluation may run in the middle of a training epoch.
  enum class Use { kTraining, kEvaluation };
  SharedEpoch(BatchStream& stream, World* world, Use use = Use::kTraining,
              std::function<void(const StepInput&)> check = {});

  int64_t length() const override { return length_; }
  void begin(int64_t epoch, int64_t skipped) override;
  std::optional<StepInput> next() override;
  bool ready(double timeout_s) override;
  // Discards the batches that were sent and not used. Call it before another epoch begins.
  void finish();
  // An exception from the stream or the check ends the epoch. This throws it, in process 0.
  void rethrow_failure() const;

 private:
  bool follows() const { return world_ != nullptr && !world_->leads(); }
  void attempt(const std::function<void()>& read);
  void send(const at::Tensor& message);

  BatchStream& stream_;
  World* world_;
  uint16_t lane_;
  std::function<void(const StepInput&)> check_;
  std::exception_ptr failure_;
  std::unique_ptr<Communicator> communicator_;
  int64_t length_;
  std::optional<Arrived> arrived_;
  bool ended_ = false;
};

int first_rank_of(const World& world, int process);

}  // namespace millrace
