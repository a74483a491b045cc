// Executor: a worker's state, and the commands that change it (remote/commands.h).
//
// A reply's header is {"number", "answers", "peak_bytes"}, with an answer for each command that has
// one, and the process's peak resident memory. A failed command does not stop the later ones. The
// next reply has the first failure as "error", with its "code" and "message", and with "exception"
// if PyTorch would have raised one of that class.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <vector>

#include "millrace/hosts/remote/job.h"
#include "millrace/hosts/remote/tensor_store.h"
#include "millrace/hosts/remote/weight_cache.h"

namespace millrace::remote {

class Executor {
 public:
  Executor(Job& job, const std::string& cache_folder) : job_(job), cache_(cache_folder) {}

  // Returns the reply, if the script wants one. A batch that has run does not run again. Throws for
  // a malformed message, and if the job's world fails during a call.
  std::optional<std::string> obey(std::string_view message);
  bool has_loaded() const { return has_loaded_; }  // a program, in the last message
  bool is_dismissed() const { return is_dismissed_; }
  // Before the job regroups. The storages stay.
  void forget_programs();

 private:
  void attempt(const Command& command);
  void run(const WriteBytes& command);
  void run(const ReadBytes& command);
  void run(const Forget& command);
  void run(const OpenCached& command);
  void run(const MapShared& command);
  void run(const AddToCache& command);
  void run(const RunOperator& command);
  static void run(const RejectedOperator& command);
  void run(const LoadProgram& command);
  void run(const StartCall& command);
  void run(const RunPhase& command);
  void run(const AccumulateGradients& command);
  void run(const ExchangeGradients& command);
  void run(const TakeGradients& command);
  static void run(const SetPrecision& command);
  void run(const SettleSpeeds& command);
  void run(const ProfileCall& command);
  void run(const ExpectPrefetch& command);
  void run(const ListArrivals& command);
  void run(const GiveStorage& command);
  void run(const GetStorage& command);
  void run(const Exit& command);
  void finish_reads();
  void await_passes_reading(int64_t storage);
  std::vector<Tensors> views_of(const std::vector<OptionalRefs>& gradients) const;
  void prepare_or_abort(const std::function<void()>& prepare);
  Value store_result(CallResult result, int64_t into);

  Job& job_;
  WeightCache cache_;
  TensorStore store_;
  struct HeldProgram {
    std::shared_ptr<CallProgram> program;
    std::map<std::string, TensorRef> tensors{};  // of its last call
  };
  std::map<int64_t, HeldProgram> programs_;
  std::map<int64_t, std::shared_ptr<Call>> calls_;
  int64_t last_batch_ = 0;
  bool has_loaded_ = false;
  bool is_dismissed_ = false;
  // Of the next reply.
  Value answers_ = Value::list();
  std::string payload_;
  std::vector<ReadBytes> reads_;  // consecutive ones, which share their waits for a GPU
  std::optional<Value> error_;
  // The last reply, which a regrouping may have lost.
  int64_t replied_batch_ = 0;
  std::string reply_;
  std::jthread prefetch_;  // uses cache_
};

}  // namespace millrace::remote
