// Declares subcommands and their flags, and parses a command line into the flags' variables. Only
// parser.cc includes CLI11, which is slow to compile.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <type_traits>
#include <utility>
#include <variant>
#include <vector>

#include "millrace/base/error.h"

namespace CLI {  // NOLINT(readability-identifier-naming)
class App;
class Option;
}  // namespace CLI

namespace millrace::cli {

// Where a flag stores its value. It must outlive the parser.
using FlagVariable =
    std::variant<std::string*, int*, int64_t*, double*, std::optional<int>*,
                 std::optional<int64_t>*, std::optional<double>*, std::vector<std::string>*,
                 std::vector<int>*, std::vector<double>*>;

// Calls chain: command.text("--mode", mode, "NAME", "a or b").one_of({"a", "b"}).flag(...).
class Subcommand {
 public:
  explicit Subcommand(CLI::App& app) : app_(&app) {}

  // Each of these adds an argument. `type` stands for its value in the help.
  Subcommand& option(const char* flags, FlagVariable value, const char* type,
                     const std::string& help);
  Subcommand& positional(const char* name, std::string& value, const std::string& help,
                         bool is_required = true);
  Subcommand& required_text(const char* flags, std::string& value, const char* type,
                            const std::string& help);
  Subcommand& text(const char* flags, std::string& value, const char* type,
                   const std::string& help);
  // May be given several times, one value each.
  Subcommand& texts(const char* flags, std::vector<std::string>& values, const char* type,
                    const std::string& help);
  Subcommand& flag(const char* flags, bool& value, const std::string& help);
  // A size that may have an exponent, such as 80e9.
  Subcommand& bytes(const char* flags, double& value, const std::string& help);
  // A whole number of 1 or more.
  template <typename Number>
  Subcommand& count(const char* flags, Number& value, const std::string& help, bool show = true) {
    option(flags, &value, "N", help).at_least(1);
    return std::is_integral_v<Number> && show ? show_default() : *this;
  }
  template <typename Number>
  Subcommand& number(const char* flags, Number& value, double least, double most,
                     const std::string& help) {
    return option(flags, &value, "X", help).number_between(least, most);
  }

  // Each of these applies to the argument that was added last. `other` is an earlier flag.
  Subcommand& required();
  Subcommand& show_default();
  Subcommand& comma_separated();
  Subcommand& at_least(int64_t least);
  Subcommand& integer_between(int least, int most);
  Subcommand& number_between(double least, double most);
  Subcommand& one_of(const std::vector<std::string>& choices);
  Subcommand& needs(const char* other);
  Subcommand& excludes(const char* other);

  // After parsing.
  bool given(const char* name) const;
  // An error that names the subcommand and points to its help.
  Error refusal(const std::string& message) const;

 private:
  friend class CommandParser;
  void refuse_unknown() const;
  void refuse_missing() const;

  CLI::App* app_;
  CLI::Option* last_ = nullptr;
  std::vector<std::pair<const char*, const std::string*>> needed_;  // must not be empty
};

// Parses one command line. Every subcommand gets --help, and --json, which sets `json`.
class CommandParser {
 public:
  explicit CommandParser(bool& json);
  ~CommandParser();

  Subcommand& add(const char* name, const char* text, const char* example);
  // The subcommand that was named, or null if help() was asked for. Throws Error(kInvalidArgument).
  const Subcommand* parse(int argc, char** argv);
  std::string help() const;

 private:
  const Subcommand* named_command() const;
  void refuse_unknown_command() const;

  bool& json_;
  std::unique_ptr<CLI::App> root_;
  std::deque<Subcommand> commands_;
};

}  // namespace millrace::cli
