// Turns on the verifier of graph passes in each test program that links this file.
#include <cstdlib>

namespace {

[[maybe_unused]] const int kVerifiesPasses = ::setenv("MILLRACE_VERIFY_PASSES", "1", /*replace=*/0);

}  // namespace
