#include "millrace/core/kernel_choices.h"

#include <fmt/format.h>

#include <utility>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/core/limits.h"
#include "millrace/core/product_classes.h"

namespace millrace {
namespace {

struct KernelField {
  const char* name;
  int64_t least;
  int64_t most;
};
using KernelFields = std::vector<KernelField>;

constexpr int64_t kMaxKernelSize = int64_t{1} << 31;
constexpr int64_t kMaxKernelBlock = int64_t{1} << 20;

const KernelFields& shape_fields(TunedOperator op) {
  static const KernelFields kMatmul = {{"rows", 1, kMaxKernelSize},  {"columns", 1, kMaxKernelSize},
                                       {"depth", 1, kMaxKernelSize}, {"left_transposed", 0, 1},
                                       {"right_transposed", 0, 1},   {"accumulates", 0, 1}};
  static const KernelFields kConv = {
      {"batch", 1, kMaxKernelSize},          {"in_channels", 1, kMaxKernelSize},
      {"out_channels", 1, kMaxKernelSize},   {"height", 1, kMaxKernelSize},
      {"kernel_height", 1, kMaxKernelSize},  {"stride_height", 1, kMaxKernelSize},
      {"padding_height", 0, kMaxKernelSize}, {"dilation_height", 1, kMaxKernelSize},
      {"width", 1, kMaxKernelSize},          {"kernel_width", 1, kMaxKernelSize},
      {"stride_width", 1, kMaxKernelSize},   {"padding_width", 0, kMaxKernelSize},
      {"dilation_width", 1, kMaxKernelSize}, {"allows_winograd", 0, 1}};
  return op == TunedOperator::kMatmul ? kMatmul : kConv;
}

const KernelFields& knob_fields(TunedOperator op) {
  static const KernelFields kMatmul = {{"row_block", 1, kMaxKernelBlock},
                                       {"column_block", 1, kMaxKernelBlock},
                                       {"depth_block", 1, kMaxKernelBlock},
                                       {"tile_rows", 1, 6},
                                       {"tile_vectors", 0, 4},
                                       {"packs_left", 0, 1},
                                       {"prefetches", 0, 1}};
  static const KernelFields kConv = {{"winograd", 0, 1},
                                     {"pixel_block", 1, kMaxKernelBlock},
                                     {"column_block", 1, kMaxKernelBlock},
                                     {"depth_block", 1, kMaxKernelBlock},
                                     {"tile_vectors", 0, 4},
                                     {"depth_outermost", 0, 1},
                                     {"tile_block", 1, kMaxKernelBlock},
                                     {"filter_block", 1, kMaxKernelBlock}};
  return op == TunedOperator::kMatmul ? kMatmul : kConv;
}

void read_kernel_fields(Reader reader, const KernelFields& fields, int64_t* values) {
  for (const KernelField& field : fields) {
    *values++ = bounded_count(reader, field.name, field.least, field.most);
  }
  reader.finish();
}

Value kernel_fields_value(const KernelFields& fields, const int64_t* values) {
  Value object = Value::map();
  for (const KernelField& field : fields) {
    object.set(field.name, Value::of(*values++));
  }
  return object;
}

template <typename Enum>
Enum read_kernel_enum(Reader& reader, const char* key, std::initializer_list<Enum> values) {
  const std::string text = reader.text(key);
  std::vector<std::string> names;
  for (const Enum value : values) {
    names.emplace_back(to_string(value));
    if (text == names.back()) {
      return value;
    }
  }
  throw reader.error(
      key, fmt::format("expected one of {}, found {}", join(names, ", "), in_quotes(text)));
}

ProductClasses read_product_classes(Reader& reader, const char* key) {
  ProductClasses classes;
  for (const std::string& name : reader.texts(key)) {
    std::size_t index = 0;
    while (index < kNumProductClasses && product_class_name(index) != name) {
      ++index;
    }
    if (index == kNumProductClasses) {
      throw reader.error(key, "expected a class of products such as " +
                                  in_quotes(product_class_name(0)) + ", found " + in_quotes(name));
    }
    classes.set(index);
  }
  return classes;
}

}  // namespace

const char* to_string(TunedOperator op) {
  constexpr std::array kNames = {"matmul", "conv-forward", "conv-input-gradient",
                                 "conv-weight-gradient"};
  return kNames.at(static_cast<std::size_t>(op));
}

const char* to_string(ProductKernel kernel) {
  constexpr std::array kNames = {"library", "vector", "amx"};
  return kNames.at(static_cast<std::size_t>(kernel));
}

const KernelKnobs* KernelTuning::find(const KernelTask& task) const {
  if (on_lookup) {
    on_lookup(task);
  }
  const auto found = schedules.find(task);
  return found == schedules.end() ? nullptr : &found->second;
}

KernelTask kernel_task_from(Reader& reader) {
  KernelTask task;
  task.op =
      read_kernel_enum(reader, "operator",
                       {TunedOperator::kMatmul, TunedOperator::kConvForward,
                        TunedOperator::kConvInputGradient, TunedOperator::kConvWeightGradient});
  read_kernel_fields(reader.object("shape"), shape_fields(task.op), task.shape.data());
  return task;
}

Value to_value(const KernelTask& task) {
  Value object = Value::map();
  object.set("operator", Value::of(to_string(task.op)));
  object.set("shape", kernel_fields_value(shape_fields(task.op), task.shape.data()));
  return object;
}

KernelKnobs kernel_knobs_from(Reader reader, TunedOperator op) {
  KernelKnobs knobs{};
  read_kernel_fields(std::move(reader), knob_fields(op), knobs.data());
  return knobs;
}

Value to_value(const KernelKnobs& knobs, TunedOperator op) {
  return kernel_fields_value(knob_fields(op), knobs.data());
}

KernelChoices kernel_choices_from(Reader reader) {
  KernelChoices choices;
  choices.setting = read_kernel_enum(
      reader, "setting",
      {CpuKernels::kAuto, CpuKernels::kDirect, CpuKernels::kLibtorch, CpuKernels::kInt8});
  choices.instruction_set = reader.text("instruction_set");
  if (reader.raw("products") != nullptr) {
    choices.products = read_kernel_enum(
        reader, "products",
        {ProductKernel::kLibrary, ProductKernel::kVector, ProductKernel::kMatrixUnit});
  }
  if (reader.raw("library_products") != nullptr) {
    choices.library_products = read_product_classes(reader, "library_products");
  }
  if (reader.raw("schedules") != nullptr) {
    for (Reader& item : reader.objects("schedules")) {
      const KernelTask task = kernel_task_from(item);
      const KernelKnobs knobs = kernel_knobs_from(item.object("schedule"), task.op);
      if (!choices.schedules.emplace(task, knobs).second) {
        throw item.error("shape", "this operator and shape are listed twice; remove one");
      }
      item.finish();
    }
  }
  reader.finish();
  return choices;
}

Value to_value(const KernelChoices& choices) {
  Value object = Value::map();
  object.set("setting", Value::of(to_string(choices.setting)));
  object.set("instruction_set", Value::of(choices.instruction_set));
  if (choices.products) {
    object.set("products", Value::of(to_string(*choices.products)));
  }
  if (choices.library_products.any()) {
    Value& names = object.set("library_products", Value::list());
    for (std::size_t each = 0; each < kNumProductClasses; ++each) {
      if (choices.library_products.test(each)) {
        names.push(Value::of(product_class_name(each)));
      }
    }
  }
  if (!choices.schedules.empty()) {
    Value& list = object.set("schedules", Value::list());
    for (const auto& [task, knobs] : choices.schedules) {
      Value item = to_value(task);
      item.set("schedule", to_value(knobs, task.op));
      list.push(std::move(item));
    }
  }
  return object;
}

}  // namespace millrace
