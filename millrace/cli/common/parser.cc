#include "millrace/cli/common/parser.h"

#include <fmt/format.h>

#include <CLI/CLI.hpp>

#include "millrace/base/text.h"

namespace millrace::cli {
namespace {

Error usage_error(std::string message) { return {ErrorCode::kInvalidArgument, std::move(message)}; }

// Unlike CLI::Range, it rejects nan.
template <typename Number>
CLI::Validator range_validator(Number least, Number most, const std::string& expected) {
  return CLI::Validator(
      [least, most, expected](std::string& text) {
        Number value = 0;
        const bool number = CLI::detail::lexical_cast(text, value);
        return number && value >= least && value <= most
                   ? std::string()
                   : fmt::format("expected {}, found {}", expected, in_quotes(text));
      },
      "");
}

std::vector<std::string> long_flags(const CLI::App& app) {
  std::vector<std::string> names;
  for (const CLI::Option* option : app.get_options()) {
    for (const std::string& name : option->get_lnames()) {
      names.push_back("--" + name);
    }
  }
  return names;
}

}  // namespace

Subcommand& Subcommand::option(const char* flags, FlagVariable value, const char* type,
                               const std::string& help) {
  last_ =
      std::visit([&](auto* variable) { return app_->add_option(flags, *variable, help); }, value);
  last_->type_name(type);
  return *this;
}

Subcommand& Subcommand::positional(const char* name, std::string& value, const std::string& help,
                                   bool is_required) {
  return is_required ? required_text(name, value, "", help) : option(name, &value, "", help);
}

Subcommand& Subcommand::required_text(const char* flags, std::string& value, const char* type,
                                      const std::string& help) {
  needed_.emplace_back(flags, &value);
  return option(flags, &value, type, help).required();
}

Subcommand& Subcommand::text(const char* flags, std::string& value, const char* type,
                             const std::string& help) {
  option(flags, &value, type, help);
  return value.empty() ? *this : show_default();
}

Subcommand& Subcommand::texts(const char* flags, std::vector<std::string>& values, const char* type,
                              const std::string& help) {
  option(flags, &values, type, help);
  last_->allow_extra_args(false);
  return *this;
}

Subcommand& Subcommand::flag(const char* flags, bool& value, const std::string& help) {
  last_ = app_->add_flag(flags, value, help);
  return *this;
}

Subcommand& Subcommand::bytes(const char* flags, double& value, const std::string& help) {
  constexpr double kMaxBytes = 1e19;
  option(flags, &value, "BYTES", help);
  last_->check(range_validator(1.0, kMaxBytes, "a number of bytes such as 80e9"));
  return *this;
}

Subcommand& Subcommand::required() {
  last_->required();
  return *this;
}

Subcommand& Subcommand::show_default() {
  last_->capture_default_str();
  return *this;
}

Subcommand& Subcommand::comma_separated() {
  last_->delimiter(',')->allow_extra_args(false);
  return *this;
}

Subcommand& Subcommand::at_least(int64_t least) {
  last_->check(range_validator<int64_t>(least, INT64_MAX,
                                        fmt::format("a whole number of {} or more", least)));
  return *this;
}

Subcommand& Subcommand::integer_between(int least, int most) {
  last_->check(CLI::Range(least, most).description(""));
  return *this;
}

Subcommand& Subcommand::number_between(double least, double most) {
  last_->check(
      range_validator(least, most, fmt::format("a number from {:g} to {:g}", least, most)));
  return *this;
}

Subcommand& Subcommand::one_of(const std::vector<std::string>& choices) {
  last_->check(CLI::IsMember(choices).description(""));
  return *this;
}

Subcommand& Subcommand::needs(const char* other) {
  last_->needs(app_->get_option(other));
  return *this;
}

Subcommand& Subcommand::excludes(const char* other) {
  last_->excludes(app_->get_option(other));
  return *this;
}

bool Subcommand::given(const char* name) const { return app_->get_option(name)->count() > 0; }

Error Subcommand::refusal(const std::string& message) const {
  return usage_error(fmt::format("{0}: {1}; see `millrace {0} --help`", app_->get_name(), message));
}

void Subcommand::refuse_unknown() const {
  for (const std::string& extra : app_->remaining()) {
    if (extra.size() < 2 || extra[0] != '-') {
      throw refusal(fmt::format("unexpected argument {}", in_quotes(extra)));
    }
    const std::string name = extra.substr(0, extra.find('='));
    throw refusal(
        fmt::format("unknown option {}{}", in_quotes(name), did_you_mean(name, long_flags(*app_))));
  }
}

void Subcommand::refuse_missing() const {
  for (const auto& [name, value] : needed_) {
    if (value->empty()) {
      throw refusal(fmt::format("{} is missing", name));
    }
  }
}

CommandParser::CommandParser(bool& json)
    : json_(json), root_(std::make_unique<CLI::App>("", "millrace")) {
  root_->set_help_flag();
  root_->allow_extras();
  root_->require_subcommand(0, 1);
  root_->add_flag("--json", json, "");
}

CommandParser::~CommandParser() = default;

Subcommand& CommandParser::add(const char* name, const char* text, const char* example) {
  CLI::App& app = *root_->add_subcommand(name, text);
  app.set_help_flag("-h,--help", "show this help");
  app.allow_extras();  // refuse_unknown() reports them
  app.footer(fmt::format("Example:\n  {}", example));
  return commands_.emplace_back(app).flag("--json", json_,
                                          "print JSON to stdout and human-readable text to stderr");
}

const Subcommand* CommandParser::parse(int argc, char** argv) {
  try {
    root_->parse(argc, argv);
  } catch (const CLI::CallForHelp&) {
    return nullptr;
  } catch (const CLI::ParseError& error) {
    // What was unknown explains most other complaints, so it goes first.
    refuse_unknown_command();
    const Subcommand* command = named_command();
    if (command == nullptr) {
      throw usage_error(fmt::format("{}; see `millrace --help`", error.what()));
    }
    command->refuse_unknown();
    if (dynamic_cast<const CLI::RequiredError*>(&error) != nullptr) {
      command->refuse_missing();
    }
    throw command->refusal(error.what());
  }
  refuse_unknown_command();
  const Subcommand* command = named_command();
  if (command == nullptr) {
    throw usage_error("missing subcommand; `millrace --help` lists them");
  }
  command->refuse_unknown();
  command->refuse_missing();
  return command;
}

std::string CommandParser::help() const { return root_->help(); }

const Subcommand* CommandParser::named_command() const {
  for (const Subcommand& command : commands_) {
    if (command.app_->parsed()) {
      return &command;
    }
  }
  return nullptr;
}

void CommandParser::refuse_unknown_command() const {
  const std::vector<std::string> extras = root_->remaining();
  if (extras.empty()) {
    return;
  }
  std::vector<std::string> names;
  for (const CLI::App* command : root_->get_subcommands([](const CLI::App*) { return true; })) {
    names.push_back(command->get_name());
  }
  const bool option = extras[0].size() > 1 && extras[0][0] == '-';
  if (option) {
    names = {"--help", "--version", "--json"};
  }
  throw usage_error(fmt::format("unknown {} {}{}; see `millrace --help`",
                                option ? "option" : "subcommand", in_quotes(extras[0]),
                                did_you_mean(extras[0], names)));
}

}  // namespace millrace::cli
