// BatchStream: batches that arrive one after another, each of any size, such as those of a PyTorch
// DataLoader. Used only from the thread that calls the trainer, while the workers compute.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/model/batch.h"

namespace millrace {

struct StepInput {
  Batch batch;  // the step's global batch
  // Empty, or one entry per [[train.groups]] table: its settings for this step.
  std::vector<OptimizerSettings> groups = {};
};

class BatchStream {
 public:
  virtual ~BatchStream() = default;

  // Batches per epoch, or 0 if unknown. An epoch ends when next() says so, whatever this is.
  virtual int64_t length() const { return 0; }
  // Starts an epoch, counted from 0, without its first `skipped` batches.
  virtual void begin(int64_t epoch, int64_t skipped) = 0;
  // Nothing at the end of the epoch.
  virtual std::optional<StepInput> next() = 0;
  // Waits at most `timeout_s`, and returns false if next() would still wait for another process.
  virtual bool ready(double /*timeout_s*/) { return true; }

  // Names the data. A resumed run compares it, and the length, with the checkpoint's.
  virtual std::string id() const { return ""; }
  // UTF-8 text from which restore() can continue after that many batches of that epoch. next() may
  // be a few batches further. If the epoch has not begun, `batches` is 0.
  virtual std::string state(int64_t /*epoch*/, int64_t /*batches*/) { return ""; }
  // Called with a checkpoint's state() before the first begin() of a resumed run.
  virtual void restore(const std::string& /*state*/) {}
};

// The same batches in every epoch.
class BatchList final : public BatchStream {
 public:
  explicit BatchList(std::vector<StepInput> steps) : steps_(std::move(steps)) {}

  int64_t length() const override { return std::ssize(steps_); }
  void begin(int64_t /*epoch*/, int64_t skipped) override {
    next_ = static_cast<std::size_t>(skipped);
  }
  std::optional<StepInput> next() override {
    return next_ < steps_.size() ? std::optional(steps_[next_++]) : std::nullopt;
  }

 private:
  std::vector<StepInput> steps_;
  std::size_t next_ = 0;
};

}  // namespace millrace
