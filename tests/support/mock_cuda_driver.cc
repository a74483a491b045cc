// The part of NVIDIA's driver interface that base/cuda.h calls, with two GPUs of one product.
#include <cstdio>
#include <cstring>

// NOLINTBEGIN(readability-identifier-naming): the driver's names
extern "C" {

int cuInit(unsigned /*flags*/) { return 0; }

int cuDriverGetVersion(int* version) {
  *version = 12080;
  return 0;
}

int cuDeviceGetCount(int* count) {
  *count = 2;
  return 0;
}

int cuDeviceGet(int* handle, int index) {
  *handle = 0xa0 + index;
  return 0;
}

int cuDeviceGetName(char* name, int size, int /*handle*/) {
  return std::snprintf(name, static_cast<std::size_t>(size), "Mock GPU") > 0 ? 0 : 1;
}

int cuDeviceGetUuid_v2(unsigned char* uuid, int handle) {
  std::memset(uuid, 1, 15);
  uuid[15] = static_cast<unsigned char>(handle);
  return 0;
}
}
// NOLINTEND(readability-identifier-naming)
