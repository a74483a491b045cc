// InputStream: brings a call's large inputs from the script to the workers that read them, one
// microbatch at a time, so that the first ones compute while the later ones travel. Inputs with few
// distinct values are coded without loss (collective/palette.h). It lives for the first phase.
#pragma once

#include <cstdint>
#include <set>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/runtime/call/call.h"

namespace millrace {

// Returns the message for some samples of an input.
at::Tensor input_message(const at::Tensor& samples);

class InputStream {
 public:
  // Takes the call's `input_routes`. `communicator` is that of the process's first rank. Both
  // outlive the object.
  InputStream(Call& call, Communicator& communicator);

  // In the script, these send each worker's first microbatch, and all later ones. The weights
  // belong between them.
  void send_first();
  void send_rest();
  // In a worker, these put what has arrived into the call's microbatches.
  void await(int64_t microbatch);
  void await_all();

 private:
  void send_turn(std::size_t turn);

  Call& call_;
  Communicator& communicator_;
  std::vector<InputRoute> routes_;  // to the workers, with the microbatches that have samples
  std::vector<int> arriving_inputs_;
  std::set<int64_t> arriving_microbatches_;
};

}  // namespace millrace
