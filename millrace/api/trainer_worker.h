// A worker process of the Python Trainer. It repeats the calls of process 0, and runs no Python.
//
// A message is the length of its header in 8 bytes, the header {"call", "arguments"} in JSON, and
// the bytes of its tensors in the order of their mention. A tensor is one of
//
//   {"dtype", "shape", "strides"}    dense, and its bytes follow
//   {"path", "key"}                  in a safetensors file
//   {"path", "offset", "shape"}      bytes in any file
//
// A number that is not finite is a string. There are no replies: errors reach process 0 through the
// backend. python/millrace/_training/local_workers.py is the other end.
#pragma once

namespace millrace {

// Its arguments are those of serve_trainer().
inline constexpr const char* kTrainerWorkerCommand = "internal-trainer-worker";

// Obeys the messages on `socket`, and ends the process after the last one.
[[noreturn]] int serve_trainer(int process, int socket);

}  // namespace millrace
