#include "millrace/tools/table/inputs.h"

#include <algorithm>
#include <limits>
#include <optional>
#include <set>
#include <span>
#include <utility>

#include "millrace/tools/table/row_encoder.h"

namespace millrace::table {
namespace {

// A new file may be too short for detection, so its first row is compared with the training file.
TableOptions input_options(const Source& source, const Encoding& encoding,
                           const TextEncoding& text_encoding) {
  TableOptions options{.rows = {.encoding = text_encoding},
                       .header_needs_known_name = true,
                       .fallback_decimal = encoding.decimal};
  std::set<std::string> feature_names;
  for (const Column& column : encoding.columns) {
    options.known_names.push_back(column.name);
    if (column.is_feature()) {
      feature_names.insert(column.name);
    }
  }
  Row first;
  try {
    RowReader(source, {.separator = encoding.separator, .encoding = text_encoding}).next(first);
  } catch (const Error&) {
    return options;  // quotes may be invalid with this separator only
  }
  if ((first.fields.size() == 1 || !encoding.separator) &&
      RowReader(source, options.rows).separator()) {
    options.fallback_decimal.reset();  // saved in another locale
  }
  const std::set<std::string> cells(first.fields.begin(), first.fields.end());
  if (encoding.has_header() && std::ranges::includes(cells, feature_names)) {
    options.rows.separator = encoding.separator;
    options.header = true;
  } else if (encoding.separator == ':' && first.fields.size() > 1) {  // never detected
    options.rows.separator = encoding.separator;
  }
  return options;
}

std::optional<std::size_t> find_id(const TableReader& reader, const RowEncoder& encoder) {
  const std::optional<std::size_t> known = encoder.position(ColumnRole::kId);
  const std::vector<std::string>& names = reader.header().fields;
  const auto named =
      std::ranges::find_if(names, [](const std::string& name) { return is_one_of(name, {"id"}); });
  return known || named == names.end() ? known : static_cast<std::size_t>(named - names.begin());
}

}  // namespace

void read_inputs(const Source& source, const Encoding& encoding, int64_t part_rows,
                 const std::function<void(InputRows)>& visit, const TextEncoding& text_encoding) {
  TableReader reader(source, input_options(source, encoding, text_encoding));
  reader.notes();  // refuses a doubtful header before any row is passed on
  if (reader.leading_rows().empty()) {
    throw reader.error(0, "expected rows of data, found none");
  }
  RowEncoder encoder(reader, encoding);
  InputRows inputs;
  const std::optional<std::size_t> id = find_id(reader, encoder);
  if (id) {
    inputs.id_name = reader.header().cell(*id).empty() ? "id" : reader.header().cell(*id);
  }
  for (Row row; reader.next(row); ++inputs.num_rows) {
    if (inputs.num_rows == part_rows) {
      InputRows next{.id_name = inputs.id_name};
      visit(std::exchange(inputs, std::move(next)));
    }
    const std::span<double> features = encoder.features(row);
    encoding.standardize(features);
    inputs.features.insert(inputs.features.end(), features.begin(), features.end());
    if (id) {
      inputs.ids.push_back(row.cell(*id));
    }
  }
  inputs.notes = encoder.notes();
  visit(std::move(inputs));
}

InputRows read_inputs(const Source& source, const Encoding& encoding) {
  InputRows all;
  read_inputs(source, encoding, std::numeric_limits<int64_t>::max(),
              [&all](InputRows rows) { all = std::move(rows); });
  return all;
}

}  // namespace millrace::table
