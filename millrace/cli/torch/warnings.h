// The warnings of a command on a saved run. They go to standard error, and to `notes` in its JSON.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/paths.h"
#include "millrace/core/report/output.h"

namespace millrace::cli {

class Warnings {
 public:
  explicit Warnings(Output& output) : output_(output) {}

  void add(const std::vector<std::string>& texts) {
    for (const std::string& text : texts) {
      print("warning: ", text);
    }
  }

  // A dataset marks those of its notes that are warnings.
  void add_data_notes(const std::vector<std::string>& notes) {
    for (const std::string& note : notes) {
      print(note.starts_with("warning: ") ? "" : "note: ", note);
    }
  }

  // See misleading_name().
  void check_name(const std::string& path, std::string_view content,
                  const std::vector<std::string>& suffixes) {
    if (const auto warning = misleading_name(path, content, suffixes)) {
      print("warning: ", *warning);
    }
  }

  void add_to(Value& document) const {
    if (!notes_.empty()) {
      document.set("notes", Value::list(notes_));
    }
  }

 private:
  void print(const char* label, const std::string& text) {
    output_.warning(label + text + "\n");
    notes_.push_back(Value::of(text));
  }

  Output& output_;
  std::vector<Value> notes_;
};

}  // namespace millrace::cli
