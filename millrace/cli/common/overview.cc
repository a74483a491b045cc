#include "millrace/cli/common/overview.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>
#include <vector>

#include "millrace/cli/method_command.h"

namespace millrace::cli {
namespace {

constexpr const char* kOverview =
    R"(millrace {}: pipeline- and data-parallel training of neural networks

Usage: millrace COMMAND [ARGUMENTS]
{}
Try first:  millrace schedule --name 1f1b --ranks 4 --microbatches 8
Then:       millrace train examples/fashion_mnist.toml
Help for one command: millrace COMMAND --help
)";

struct OverviewLine {
  std::string_view command;
  std::string_view summary;
};

struct OverviewSection {
  std::string_view heading;
  std::vector<OverviewLine> lines{};
};

std::vector<OverviewSection> builtin_sections() {
  return {{"Inspect and plan",
           {{"list", "list the available schedules, rules, planners, models, datasets, ..."},
            {"schedule", "validate and draw a pipeline schedule"},
            {"plan", "partition a model into stages and replicas"},
            {"simulate", "predict step time, bubble fraction and memory"}}},
          {"Measure this machine",
           {{"doctor", "show backends and devices; --measure writes a cluster file"},
            {"profile", "measure the time and memory of each layer of a model"}}},
          {"Train and analyze",
           {{"train", "profile, plan and train a model"},
            {"run", "run a Python script with workers on several hosts"},
            {"status", "show the running scripts, their hosts, and what limits them"},
            {"verify", "compare loss and gradients with a sequential reference"},
            {"compare", "compare step times, or the time to reach an accuracy"},
            {"eval", "evaluate a checkpoint on its test set"},
            {"predict", "run a trained model on new files"},
            {"export", "write a checkpoint's weights as a PyTorch state dict"},
            {"report", "rebuild the HTML report of a run"},
            {"bench", "run a benchmark"}}}};
}

void add_overview_line(const CommandEntry& entry, std::vector<OverviewSection>& sections) {
  auto section = std::ranges::find(sections, entry.section, &OverviewSection::heading);
  if (section == sections.end()) {
    section = sections.insert(section, OverviewSection{entry.section});
  }
  std::vector<OverviewLine>& lines = section->lines;
  const auto above = std::ranges::find(lines, entry.after, &OverviewLine::command);
  lines.insert(above == lines.end() ? above : above + 1, OverviewLine{entry.name, entry.summary});
}

}  // namespace

std::string command_overview() {
  std::vector<OverviewSection> sections = builtin_sections();
  for (const MethodCommand& command : method_commands()) {
    add_overview_line(*command.entry, sections);
  }
  std::string text;
  for (const OverviewSection& section : sections) {
    text += fmt::format("\n{}\n", section.heading);
    for (const OverviewLine& line : section.lines) {
      text += fmt::format("  {:<9}  {}\n", line.command, line.summary);
    }
  }
  return fmt::format(kOverview, MILLRACE_VERSION, text);
}

}  // namespace millrace::cli
