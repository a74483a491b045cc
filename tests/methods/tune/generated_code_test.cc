// Generated kernels, their compiler and their cache. These tests need a C++ compiler in PATH.
#include <gmock/gmock.h>
#include <unistd.h>

#include <bit>
#include <filesystem>

#include "millrace/base/file.h"
#include "millrace/methods/tune/code_cache.h"
#include "millrace/methods/tune/definition.h"
#include "millrace/methods/tune/tune_task.h"
#include "millrace/model/kernels/parallel.h"
#include "tests/methods/tune/synthetic_cost.h"
#include "tests/support/files_and_output.h"

namespace millrace::tune {
namespace {

namespace fs = std::filesystem;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::ThrowsMessage;

const kernels::InstructionSet kOwnSet = kernels::instruction_sets().back();
const KernelTask kSmallProduct = product(3, 5, 7);
const KernelKnobs kSmallTiles = {12, 16, 32, 3, 1};

// A call as training makes it, with a bias or a sum to add to. Returns the bits of all results.
std::vector<uint32_t> bits_in_training(const KernelTask& task, const KernelKnobs& knobs) {
  const kernels::Threads threads{3, [](int64_t parts, const kernels::Threads::Part& part) {
                                   while (parts > 0) {
                                     part(--parts);
                                   }
                                 }};
  RandomStream random{RandomKey(2)};
  const auto array = [&](int operand) {
    std::vector<float> values(operand_sizes(task)[operand]);
    std::ranges::generate(values, [&] { return static_cast<float>(random.uniform() - 0.5); });
    return values;
  };
  const std::vector<float> a = array(0);
  const std::vector<float> b = array(1);
  std::vector<float> out = array(2);
  std::vector<float> other = array(2);
  if (task.op == TunedOperator::kMatmul) {
    using kernels::MatrixView;
    const kernels::MatmulTask m = kernels::matmul_task(task);
    const auto [rows, columns, depth] = m.size;
    const kernels::ProductOutput biased{out.data(), columns, other.data(), 0};
    std::vector<float> sums(out.size());
    kernels::parallel_matmul(
        threads,
        {m.size,
         m.left_transposed ? MatrixView{a.data(), 1, rows} : MatrixView{a.data(), depth},
         m.right_transposed ? MatrixView{b.data(), 1, depth} : MatrixView{b.data(), columns},
         m.accumulates ? biased.accumulating() : biased,
         kernels::matmul_schedule(knobs),
         {kernels::PointwiseOp::kAdd, other.data(), sums.data()}});
    out.insert(out.end(), sums.begin(), sums.end());
  } else {
    kernels::ConvShape shape = kernels::conv_task(task).shape;
    shape.schedule = kernels::conv_schedule(knobs);
    if (task.op == TunedOperator::kConvForward) {
      kernels::parallel_conv_forward(threads, kernels::direct_forward, shape, a.data(), b.data(),
                                     other.data(), out.data());
    } else if (task.op == TunedOperator::kConvInputGradient) {
      kernels::parallel_conv_input_gradient(threads, kernels::direct_input_gradient, shape,
                                            a.data(), b.data(), out.data());
    } else {
      kernels::parallel_conv_weight_gradient(threads, kernels::direct_weight_gradient, shape,
                                             a.data(), b.data(), out.data());
    }
  }
  std::vector<uint32_t> bits(out.size());
  std::ranges::transform(out, bits.begin(), [](float x) { return std::bit_cast<uint32_t>(x); });
  return bits;
}

TEST(GeneratedCode, ReplacesThePrecompiledKernelInTrainingWithEqualBits) {
  const auto layout = [](kernels::ProductSize size, bool left, bool right, bool accumulates) {
    return kernels::kernel_task(kernels::MatmulTask{size, left, right, accumulates});
  };
  const auto conv = [](TunedOperator pass, int64_t stride) {
    return kernels::kernel_task(
        kernels::ConvTask{pass, {5, 19, 37, {15, 3, stride, 3, 2}, {13, 5, stride, 1, 1}}, true});
  };
  const std::vector<std::pair<KernelTask, KernelKnobs>> cases = {
      {layout({131, 149, 271}, false, false, true), {48, 32, 96, 5, 2, 0, 1}},
      {layout({149, 131, 271}, true, true, false), {48, 32, 512, 4, 1, 0, 0}},
      {layout({131, 149, 271}, false, true, false), {48, 32, 96, 3, 2, 1, 1}},
      {layout({149, 131, 271}, false, false, true), {48, 32, 96, 3, 1, 1, 0}},
      {conv(TunedOperator::kConvForward, 1), {0, 48, 16, 64, 2, 0, 64, 4096}},
      {conv(TunedOperator::kConvForward, 2), {0, 24, 32, 512, 1, 1, 64, 4096}},
      {conv(TunedOperator::kConvInputGradient, 1), {0, 96, 16, 128, 3, 1, 64, 4096}},
      {conv(TunedOperator::kConvWeightGradient, 1), {0, 256, 16, 96, 1, 0, 64, 4096}},
      {conv(TunedOperator::kConvWeightGradient, 2), {0, 24, 64, 16, 2, 1, 64, 4096}}};
  for (const auto& [task, knobs] : cases) {
    SCOPED_TRACE(to_json(to_value(task), -1));
    const std::vector<uint32_t> precompiled = bits_in_training(task, knobs);
    const kernels::CompiledKernel kernel =
        compile_kernel(kernel_source(task, knobs, kOwnSet).value(), {}).kernel;
    const auto items = std::make_shared<int64_t>(0);  // the table keeps the kernel
    const auto in_single_items = [=](const kernels::CompiledOperands& x, kernels::WorkRange range) {
      kernel.run(x, {.first = range.first, .count = 1});
      if (range.count > 1) {
        kernel.run(x, {.first = range.first + 1, .count = range.count - 1});
      }
      *items += range.count;
    };
    kernels::add_compiled_kernel(task, knobs, {kernel.work, in_single_items});
    EXPECT_TRUE(bits_in_training(task, knobs) == precompiled);
    EXPECT_EQ(*items, kernel.work.items);
  }
}

TEST(GeneratedCode, AShapeFromAFileMayBeInvalidOrHuge) {
  const KernelKnobs direct = {0, 24, 16, 16, 1, 0, 64, 4096};
  constexpr int64_t kHuge = int64_t{1} << 31;
  EXPECT_FALSE(kernel_source(product(kHuge, kHuge, kHuge), kSmallTiles, kOwnSet));
  for (const kernels::ConvAxis& axis : {kernels::ConvAxis{2, 5}, {kHuge, kHuge, 1, kHuge, kHuge}}) {
    EXPECT_FALSE(
        kernel_source(convolution(TunedOperator::kConvForward, 1, 1, 1, axis), direct, kOwnSet));
  }
}

TEST(GeneratedCode, ACompilerThatIsMissingFailsOrHangsIsReported) {
  const KernelSource source = *kernel_source(kSmallProduct, kSmallTiles, kOwnSet);
  const auto with = [&](const CompilerCommand& compiler) {
    return [=] { compile_kernel(source, compiler); };
  };
  EXPECT_THAT(with({{"c++; true"}}), ThrowsMessage<Error>(HasSubstr("cannot start the C++")));
  EXPECT_THAT(with({{"c++", "--no-such-flag"}}), ThrowsMessage<Error>(HasSubstr("no-such-flag")));
  EXPECT_THAT(with({{"sh", "-c", "sleep 600"}, 0.01}),
              ThrowsMessage<Error>(HasSubstr("did not finish")));
}

TEST(GeneratedCode, AWrongKernelEndsCodeGenerationAndTuningGoesOn) {
  std::vector<std::string> failures;
  // This compiler leaves out the last element of a partial vector.
  CodeGeneration generation{true,
                            {{"c++", "-D__builtin_memcpy(a,b,n)=__builtin_memmove(a,b,n-4)"}},
                            [&](const Error& error) { failures.emplace_back(error.what()); }};
  TaskCandidates candidates(kSmallProduct, ProductKernel::kVector, {}, generation);
  EXPECT_GT(candidates.time_s(kSmallTiles), 0);
  EXPECT_EQ(candidates.generated(kSmallTiles), nullptr);
  EXPECT_THAT(failures, ElementsAre(HasSubstr("differs from the precompiled kernel")));
}

TEST(CodeCache, LoadsOnlyAnIntactPrivateEntryOfThisProcessorAndVersion) {
  const TemporaryFolder folder;
  const CodeCache cache(folder.path(), "Some CPU");
  const KernelSource source = *kernel_source(kSmallProduct, kSmallTiles, kOwnSet);
  const GeneratedKernel kernel = compile_kernel(source, {});
  const auto expect_refusal = [&](const char* reason) {
    EXPECT_THAT([&] { cache.load(source); }, ThrowsMessage<Error>(HasSubstr(reason)));
  };
  expect_refusal("missing");
  cache.store(kernel);
  EXPECT_TRUE(TaskRunner(kSmallProduct).has_equal_bits(cache.load(source), kSmallTiles));
  const fs::path code = fs::directory_iterator(folder.path())->path();
  const fs::path file = fs::directory_iterator(code)->path();
  const std::string entry = read_file(file);

  for (const fs::path& path : {code, file}) {
    fs::permissions(path, fs::perms::group_write, fs::perm_options::add);
    expect_refusal("other users can write");
    fs::permissions(path, fs::perms::group_write, fs::perm_options::remove);
    if (::chown(path.c_str(), ::geteuid() + 1, -1) == 0) {  // only root may
      expect_refusal("another user");
      ASSERT_EQ(::chown(path.c_str(), ::geteuid(), -1), 0);
    }
    const fs::path moved = path.string() + ".moved";
    fs::rename(path, moved);
    fs::create_symlink(moved, path);
    expect_refusal("link");
    fs::remove(path);
    fs::rename(moved, path);
  }

  KernelSource later = source;
  later.text += "// A later version.\n";
  EXPECT_THROW(cache.load(later), Error);
  EXPECT_THROW(CodeCache(folder.path(), "Another CPU").load(source), Error);
  fs::remove(file);
  CodeCache(folder.path(), "Another CPU").store(kernel);
  const std::string foreign = read_file(fs::directory_iterator(code)->path());
  std::string flipped = entry;
  flipped[100] ^= 1;
  for (const std::string& content : {foreign, flipped, entry.substr(0, 1000), std::string()}) {
    write_file_atomically(file, content);
    fs::permissions(file, fs::perms::owner_all);
    expect_refusal("damaged");
  }
}

}  // namespace
}  // namespace millrace::tune
