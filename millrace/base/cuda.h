// NVIDIA's driver and libtorch's CUDA libraries, which are loaded on demand: a run on the CPU needs
// neither, and the build needs no CUDA toolkit. Any thread.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

namespace millrace {

struct Gpu {
  std::string name;               // such as "NVIDIA H100 PCIe"
  std::string uuid;               // the same in every container; each MIG instance has its own
  std::vector<int> capability{};  // such as {8, 6}
  bool is_integrated = false;     // its memory is the host's
  bool is_exclusive = false;      // at most one process may use it
};

struct CudaDriver {
  std::string version;    // the newest CUDA that it supports, such as "13.0"; empty: no driver
  std::vector<Gpu> gpus;  // the visible ones, by index
  std::string problem;    // why there are none
};

// Asks the driver at the first call. It creates no context, and needs no libtorch.
const CudaDriver& cuda_driver();

// Loads the libtorch_cuda beside this process's libtorch, once. Returns why it cannot, or nothing.
// libtorch looks for CUDA only once, so this must precede autograd and process groups.
const std::string& load_torch_cuda();
// The same if train.device needs it. compute_device() reports a failure.
void load_torch_for(const std::string& device);

// Why libtorch has no GPU, and what to do about it.
std::string why_no_gpu();

// Exists if Millrace was built for a PyTorch with NCCL.
std::filesystem::path nccl_module();

}  // namespace millrace
