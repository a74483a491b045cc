#include "millrace/methods/accelerator/map_args.h"

namespace millrace::cli {

extern const CommandEntry kMapCommand = {
    .name = "map",
    .make_args = default_args<MapArgs>,
    .text = "Map a model to a simulated accelerator (FPDeep, PipeOrgan)",
    .example =
        "millrace map examples/vgg16.toml --hardware examples/hardware/fpga_chain.toml -o map.svg",
    .summary = "map a model to a simulated accelerator",
    .section = "Inspect and plan"};

void MapArgs::add_flags(Subcommand& command) {
  command.positional("MODEL", model, "run configuration, or converted model folder")
      .required_text("--hardware", hardware, "FILE", "hardware file: an FPGA chain or a PE array")
      .texts("--set", set, "TABLE.KEY=VALUE",
             "override one key of the hardware or the configuration; may be repeated")
      .flag("--verify", verify,
            "also run the divided layers on real tensors and compare with whole layers")
      .text("-o,--output", output, "FILE", "draw the mapping as SVG");
}

std::vector<OutputFile> MapArgs::list_files(InputFiles& inputs) const {
  add_config(inputs, model, set).model(model).file(hardware);
  return {drawing_file(output, "svg")};
}

}  // namespace millrace::cli
