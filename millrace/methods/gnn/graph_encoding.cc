#include "millrace/methods/gnn/graph_encoding.h"

#include "millrace/base/value_list.h"

namespace millrace::gnn {

Value graph_encoding_to_value(const GraphEncoding& encoding) {
  Value value = Value::map();
  value.set("num_features", Value::of(encoding.num_features));
  value.set("normalize", Value::of(encoding.normalizes));
  if (encoding.features) {
    value.set("features", table::encoding_to_value(*encoding.features));
  }
  if (!encoding.node_digest.empty()) {
    value.set("node_digest", Value::of(encoding.node_digest));
  }
  value.set("classes", value_list(encoding.classes));
  return value;
}

GraphEncoding graph_encoding_from(Reader& reader) {
  GraphEncoding encoding;
  encoding.num_features = reader.count("num_features", 1);
  encoding.normalizes = reader.boolean("normalize");
  encoding.node_digest = reader.text("node_digest", "");
  encoding.classes = reader.texts("classes");
  if (reader.has("features")) {
    Reader features = reader.object("features");
    encoding.features = table::encoding_from(features);
  }
  return encoding;
}

}  // namespace millrace::gnn
