#include "millrace/planning/config/boundary_run.h"

#include "millrace/base/error.h"
#include "millrace/planning/collective/boundary_codec.h"

namespace millrace {

void check_boundary_codec(const RunConfig& config) {
  constexpr const char* kKey = "parallel.boundary_codec";
  const BoundaryCodec choice = boundary_codec_of(config.parallel);
  try {
    make_link_codec(choice);
  } catch (const Error& error) {
    throw Error(error.code(), error.message()).at_key(kKey);
  }
  if (choice.compresses() && config.emulates_model()) {
    throw Error(ErrorCode::kUnsupported,
                "an emulated profile has no real activations to compress; train a [model] on the "
                "emulated links, or use `millrace simulate --boundary-codec`")
        .at_key(kKey);
  }
  if (choice.is_adaptive() && config.parallel.cluster == "auto") {
    throw Error(ErrorCode::kInvalidArgument,
                "ada-top-k takes its ratios from the links' bandwidths, and measured ones would "
                "change the results from run to run; set cluster to a file, such as one from "
                "`millrace doctor --measure`, or use top-k")
        .at_key(kKey);
  }
}

}  // namespace millrace
