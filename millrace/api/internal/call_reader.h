// CallReader: reads the messages of api/trainer_worker.h.
#pragma once

#include <map>
#include <string>

#include "millrace/api/script_trainer.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace::internal {

class CallReader {
 public:
  explicit CallReader(int socket) : socket_(socket) {}

  // Waits for the next message, and returns its call. Ends the process if the script has ended.
  std::string next_call();
  bool has_argument() const { return next_ < arguments_.size(); }

  // Each takes the next argument. All of a call's tensors must be taken.
  const Value& value() { return arguments_.at(next_++); }
  double number();
  std::vector<std::string> texts();
  std::vector<OptimizerSettings> groups();
  Tensors tensors();
  StateDict state();

 private:
  void read(void* into, std::size_t bytes) const;
  at::Tensor tensor(const Value& description);

  int socket_;
  std::vector<Value> arguments_;
  std::size_t next_ = 0;
  // The files of the current call, by path.
  std::map<std::string, StateDict> weight_files_;
  std::map<std::string, MappedFile> byte_files_;
};

}  // namespace millrace::internal
