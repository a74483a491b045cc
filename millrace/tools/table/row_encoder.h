// Applies an Encoding to the rows of one file: the training file or a new one.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "millrace/tools/table/encoding.h"
#include "millrace/tools/table/table_reader.h"

namespace millrace::table {

// Errors are Error(kBadFile) with file and line.
class RowEncoder {
 public:
  // Matches the file's columns to the encoding's (inputs.h). Both arguments must outlive this.
  RowEncoder(TableReader& reader, const Encoding& encoding);

  // Where this file has the label or the ID.
  std::optional<std::size_t> position(ColumnRole role) const;
  // Not standardized. Valid until the next call.
  std::span<double> features(const Row& row);
  // The class's number, or the standardized value. Nothing if the label is missing, by
  // `label_missing` if that is given.
  std::optional<double> target(const Row& row, const MissingMarkers& label_missing = {});

  // The reader's notes, then those on the missing values and unknown categories so far.
  std::vector<std::string> notes() const;

 private:
  struct Occurrences {
    int64_t count = 0;
    int first_line = 0;
    std::string first_text{};

    void add(const Row& row, std::size_t position);
  };

  double encode_scalar(const Row& row, std::size_t column);
  void encode_category(const Row& row, std::size_t column, std::span<double> out);

  TableReader& reader_;
  const Encoding& encoding_;
  std::vector<std::string> notes_;
  std::vector<std::optional<std::size_t>> positions_;  // by column of the encoding, like the next
  std::vector<Occurrences> missing_;
  std::vector<Occurrences> unknown_;
  std::vector<std::optional<DateOrder>> date_orders_;
  std::optional<std::size_t> label_;
  Occurrences unlabeled_;
  std::unordered_map<std::string, std::size_t> class_numbers_;
  std::vector<double> features_;
};

}  // namespace millrace::table
