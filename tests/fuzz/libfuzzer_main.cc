// libFuzzer's entry points. scripts/fuzz.sh builds and runs the program:
//
//   millrace_fuzz --prepare=FOLDER       writes FOLDER/NAME/seeds and FOLDER/NAME/dictionary per
//   target millrace_fuzz --target=NAME ARG...   runs one target; the other arguments are
//   libFuzzer's
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <random>
#include <set>
#include <string_view>

#include "tests/fuzz/target.h"

// Weak, because the ordinary test program compiles this file too and has no libFuzzer.
// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" __attribute__((weak)) std::size_t LLVMFuzzerMutate(uint8_t* data, std::size_t size,
                                                              std::size_t max_size);

namespace millrace::testing {
namespace {

FuzzTarget running_target;

void add_words(const std::string& text, std::set<std::string>& words) {
  std::string word;
  for (const char c : text + " ") {
    if (std::isalpha(static_cast<unsigned char>(c)) != 0 || c == '_') {
      word += c;
      continue;
    }
    if (word.size() > 1 && word.size() < 64) {
      words.insert(word);
    }
    word.clear();
  }
}

void write_seeds_and_dictionary(const FuzzTarget& target, const std::filesystem::path& folder) {
  std::filesystem::remove_all(folder / "seeds");
  std::filesystem::create_directories(folder / "seeds");
  std::set<std::string> words(target.words.begin(), target.words.end());
  int number = 0;
  for (const std::vector<std::string>& inputs : {target.seeds(), saved_inputs(target)}) {
    for (const std::string& input : inputs) {
      std::ofstream(folder / "seeds" / std::to_string(number++), std::ios::binary) << input;
      add_words(input, words);
    }
  }
  std::ofstream dictionary(folder / "dictionary");
  for (const std::string& word : words) {
    dictionary << '"';
    for (const char c : word) {
      dictionary << fmt::format("\\x{:02x}", static_cast<unsigned char>(c));
    }
    dictionary << "\"\n";
  }
}

// Replaces one decimal number with a boundary value. Mutations of single bytes rarely reach these.
std::string with_boundary_number(std::string text, std::minstd_rand& random) {
  static constexpr auto kNumbers = std::to_array<const char*>(
      {"0", "1", "-1", "65536", "1048576", "2147483647", "2147483648", "4294967296",
       "4611686018427387904", "9223372036854775807", "18446744073709551615", "1e308", "1e-308"});
  const char* digits = "0123456789";
  const std::size_t inside = text.find_first_of(digits, random() % (text.size() + 1));
  if (inside != std::string::npos) {
    const std::size_t begin = text.find_last_not_of(digits, inside) + 1;  // npos becomes 0
    const std::size_t end = std::min(text.find_first_not_of(digits, inside), text.size());
    text.replace(begin, end - begin, kNumbers[random() % kNumbers.size()]);
  }
  return text;
}

void start_fuzzer(std::string_view option) {
  const std::string value(option.substr(option.find('=') + 1));
  for (const FuzzTarget& target : fuzz_targets()) {
    if (option.starts_with("--prepare=")) {
      write_seeds_and_dictionary(target, std::filesystem::path(value) / target.name);
      fmt::print("{}\n", target.name);
    } else if (option.starts_with("--target=") && target.name == value) {
      running_target = target;
      return;
    }
  }
  if (option.starts_with("--prepare=")) {
    std::exit(0);
  }
  fmt::print(stderr, "expected --prepare=FOLDER or --target=NAME as the first argument\n");
  std::exit(2);
}

}  // namespace
}  // namespace millrace::testing

// NOLINTBEGIN(readability-identifier-naming)
extern "C" int LLVMFuzzerInitialize(int* argc, char*** argv) {
  millrace::testing::start_fuzzer(*argc > 1 ? (*argv)[1] : "");
  return 0;
}

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, std::size_t size) {
  millrace::testing::accepts(millrace::testing::running_target,
                             std::string(reinterpret_cast<const char*>(data), size));
  return 0;
}

extern "C" std::size_t LLVMFuzzerCustomMutator(uint8_t* data, std::size_t size,
                                               std::size_t max_size, unsigned int seed) {
  std::minstd_rand random(seed);
  if (random() % 8 == 0) {
    const std::string text = millrace::testing::with_boundary_number(
        std::string(reinterpret_cast<const char*>(data), size), random);
    if (!text.empty() && text.size() <= max_size) {
      std::copy(text.begin(), text.end(), data);
      return text.size();
    }
  }
  return LLVMFuzzerMutate(data, size, max_size);
}
// NOLINTEND(readability-identifier-naming)
