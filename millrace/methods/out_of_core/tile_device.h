// What the out-of-core product needs of a device.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/model/kernels/matmul.h"

namespace millrace::kernels {

struct TileShape {
  int64_t rows = 0;
  int64_t columns = 0;

  int64_t elements() const { return rows * columns; }
  int64_t bytes() const { return elements() * static_cast<int64_t>(sizeof(float)); }
};

// A device serves one product, and one thread calls it. Its tiles are dense and row-major. Copies
// are asynchronous: source and destination are in use until wait() has returned true, or until the
// device is destroyed.
class TileDevice {
 public:
  using Copy = int64_t;  // identifies a copy that has started

  virtual ~TileDevice() = default;

  virtual int64_t memory_bytes() const = 0;  // the most that allocate() gives in all
  // Valid until the device is destroyed.
  virtual float* allocate(const TileShape& shape) = 0;

  virtual Copy upload(const MatrixView& host, const TileShape& shape, float* to) = 0;
  virtual Copy copy_from_peer(const float* from, const TileShape& shape, float* to) = 0;
  virtual Copy download(const float* from, const TileShape& shape, float* host, int64_t stride) = 0;
  // Called once per copy. False if the copy does not end within `timeout_s`.
  virtual bool wait(Copy copy, double timeout_s) = 0;

  // Of tiles in the device's memory. Returns when the result is there.
  virtual void multiply(const Matmul& product) = 0;
};

using TileDevices = std::vector<std::unique_ptr<TileDevice>>;

}  // namespace millrace::kernels
