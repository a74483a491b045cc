// What the processes of a run share beside their ranks' messages: tensors and failures. Each
// process makes the same calls, from the thread that calls the trainer.
#pragma once

#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/model/model.h"
#include "millrace/runtime/checkpoint/named_tensor.h"
#include "millrace/runtime/stage/failure.h"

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

int first_rank_of(const World& world, int process);

}  // namespace millrace
