#include <gmock/gmock.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cmath>
#include <condition_variable>
#include <functional>
#include <limits>
#include <map>
#include <mutex>
#include <random>
#include <set>

#include "millrace/methods/out_of_core/emulated_devices.h"
#include "millrace/methods/out_of_core/task_queue.h"
#include "millrace/methods/out_of_core/tile_cache.h"
#include "millrace/methods/out_of_core/tiled_matmul.h"
#include "tests/base/caught.h"

namespace millrace::kernels {
namespace {

using ::testing::HasSubstr;

constexpr int64_t kTestTile = 16;
constexpr int64_t kTestTileBytes = kTestTile * kTestTile * 4;
constexpr std::array kCachings = {TileCaching::kNone, TileCaching::kOwn, TileCaching::kPeer};

OutOfCoreConfig tiled_config(std::size_t devices, int64_t slots,
                             TileCaching cache = TileCaching::kPeer) {
  return {.speeds = std::vector<double>(devices, 1),
          .memory_bytes = slots * kTestTileBytes,
          .tile = kTestTile,
          .cache = cache};
}

enum class Storage { kRowMajor, kColumnMajor, kStrided };
enum class Added { kNothing, kBias, kOutput, kMatrix };

// Random operands with padded rows, the same for equal arguments.
class TiledProblem {
 public:
  explicit TiledProblem(ProductSize size, Storage left = Storage::kRowMajor,
                        Storage right = Storage::kRowMajor, Added added = Added::kNothing)
      : stride_(size.columns + 3),
        initial_(random(size.rows * stride_)),
        addend_(random(size.rows * stride_)),
        product_{size,
                 matrix(left_, size.rows, size.depth, left),
                 matrix(right_, size.depth, size.columns, right),
                 {}},
        added_(added) {}

  std::vector<float> solve(const OutOfCoreConfig& config, TileDevices devices) {
    std::vector<float> out = initial_;
    Matmul product = product_;
    product.output = output(out);
    work = tiled_matmul(product, config, std::move(devices));
    return out;
  }
  std::vector<float> solve(const OutOfCoreConfig& config) {
    return solve(config, emulated_devices(config));
  }

  // Against a float64 product, relative to its largest element. The padding must be unchanged.
  double error_of(const std::vector<float>& found) const {
    std::vector<float> before = initial_;
    const ProductOutput given = output(before);
    double largest = 0;
    double error = 0;
    for (int64_t i = 0; i < product_.size.rows; ++i) {
      for (int64_t j = 0; j < stride_; ++j) {
        const double expected =
            j < product_.size.columns ? element(i, j, given) : initial_[i * stride_ + j];
        const double difference = std::abs(found[i * stride_ + j] - expected);
        largest = std::max(largest, std::abs(expected));
        error = std::isnan(difference) ? HUGE_VAL : std::max(error, difference);
      }
    }
    return error / largest;
  }

  int64_t total(int64_t TileDeviceWork::*count) const {
    int64_t sum = 0;
    for (const TileDeviceWork& device : work) {
      sum += device.*count;
    }
    return sum;
  }

  std::vector<TileDeviceWork> work;  // of the last solve()

 private:
  std::vector<float> random(int64_t count) {
    std::vector<float> values(count);
    std::ranges::generate(values,
                          [this] { return std::uniform_real_distribution(-1.F, 1.F)(engine_); });
    return values;
  }

  MatrixView matrix(std::vector<float>& data, int64_t rows, int64_t columns, Storage storage) {
    data = random(2 * (rows + 1) * (columns + 1));
    return storage == Storage::kRowMajor      ? MatrixView{data.data(), columns + 1, 1}
           : storage == Storage::kColumnMajor ? MatrixView{data.data(), 1, rows + 1}
                                              : MatrixView{data.data(), 2 * columns + 1, 2};
  }

  ProductOutput output(std::vector<float>& out) const {
    const std::array<const float*, 4> addends = {nullptr, addend_.data(), out.data(),
                                                 addend_.data()};
    return {out.data(), stride_, addends.at(static_cast<std::size_t>(added_)),
            added_ == Added::kBias ? 0 : stride_};
  }

  double element(int64_t i, int64_t j, const ProductOutput& given) const {
    double sum = given.addend == nullptr ? 0 : *given.from(i, j).addend;
    for (int64_t k = 0; k < product_.size.depth; ++k) {
      sum += double{*product_.left.from(i, k).data} * *product_.right.from(k, j).data;
    }
    return sum;
  }

  std::mt19937 engine_{1};
  int64_t stride_;
  std::vector<float> initial_;
  std::vector<float> addend_;
  std::vector<float> left_;
  std::vector<float> right_;
  Matmul product_;
  Added added_;
};

// Lets the devices multiply in a fixed cycle, so that their speeds do not depend on the clock. The
// cycle ends when no more than `tail` tile products remain, since a device may then have finished.
class Turns {
 public:
  Turns(std::vector<std::size_t> cycle, int64_t products, int64_t tail)
      : cycle_(std::move(cycle)), turns_(products - tail) {}

  void take(std::size_t device) {
    std::unique_lock lock(mutex_);
    if (!changed_.wait_for(lock, std::chrono::seconds(60), [&] {
          return next_ >= turns_ || cycle_[next_ % cycle_.size()] == device;
        })) {
      throw Error(ErrorCode::kInternal, "a device did not take its turn");
    }
    ++next_;
    changed_.notify_all();
  }

 private:
  std::vector<std::size_t> cycle_;
  int64_t turns_;
  int64_t next_ = 0;
  std::mutex mutex_;
  std::condition_variable changed_;
};

struct DeviceRecord {
  int64_t allocated_bytes = 0;
  int64_t uploaded_bytes = 0;
  int64_t peer_bytes = 0;
  int64_t products = 0;
  int64_t products_during_load = 0;
  int64_t products_during_write_back = 0;
  std::function<void()> before_product = [] {};
};

// Copies as late as the interface allows: in wait(). A tile that is read too early holds NaN, and
// one that is overwritten too early gives a wrong result.
class LateDevice final : public TileDevice {
 public:
  LateDevice(int64_t memory_bytes, DeviceRecord& record)
      : memory_bytes_(memory_bytes), record_(record) {}

  int64_t memory_bytes() const override { return memory_bytes_; }
  float* allocate(const TileShape& shape) override {
    record_.allocated_bytes += shape.bytes();
    return blocks_.emplace_back(shape.elements()).data();
  }
  Copy upload(const MatrixView& host, const TileShape& shape, float* to) override {
    record_.uploaded_bytes += shape.bytes();
    return start({host, shape, to, shape.columns, false});
  }
  Copy copy_from_peer(const float* from, const TileShape& shape, float* to) override {
    record_.peer_bytes += shape.bytes();
    EXPECT_FALSE(owns(from));
    return start({{from, shape.columns}, shape, to, shape.columns, false});
  }
  Copy download(const float* from, const TileShape& shape, float* host, int64_t stride) override {
    return start({{from, shape.columns}, shape, host, stride, true});
  }
  bool wait(Copy copy, double /*timeout_s*/) override {
    const Pending pending = pending_.at(copy);
    pending_.erase(copy);
    for (int64_t i = 0; i < pending.shape.rows; ++i) {
      for (int64_t j = 0; j < pending.shape.columns; ++j) {
        pending.to[i * pending.stride + j] = *pending.from.from(i, j).data;
      }
    }
    return true;
  }
  void multiply(const Matmul& product) override {
    record_.before_product();
    EXPECT_TRUE(owns(product.left.data) && owns(product.right.data) && owns(product.output.out));
    const auto downloads =
        std::ranges::count_if(pending_, [](const auto& entry) { return entry.second.to_host; });
    ++record_.products;
    record_.products_during_write_back += downloads > 0 ? 1 : 0;
    record_.products_during_load += std::ssize(pending_) > downloads ? 1 : 0;
    matmul(product);
  }

 private:
  struct Pending {
    MatrixView from;
    TileShape shape;
    float* to;
    int64_t stride;
    bool to_host;
  };

  bool owns(const float* tile) const {
    return std::ranges::any_of(blocks_, [tile](const auto& block) { return block.data() == tile; });
  }
  Copy start(const Pending& pending) {
    if (!pending.to_host) {
      std::fill_n(pending.to, pending.shape.elements(), std::numeric_limits<float>::quiet_NaN());
    }
    pending_.emplace(next_, pending);
    return next_++;
  }

  int64_t memory_bytes_;
  DeviceRecord& record_;
  std::vector<std::vector<float>> blocks_;
  std::map<Copy, Pending> pending_;
  Copy next_ = 0;
};

TileDevices late_devices(const OutOfCoreConfig& config, std::vector<DeviceRecord>& records,
                         Turns* turns = nullptr) {
  records.resize(config.speeds.size());
  TileDevices devices;
  for (std::size_t d = 0; d < records.size(); ++d) {
    if (turns != nullptr) {
      records[d].before_product = [turns, d] { turns->take(d); };
    }
    devices.push_back(std::make_unique<LateDevice>(config.memory_bytes, records[d]));
  }
  return devices;
}

// float32 rounds to 6e-8, and no sum here has more than 257 terms.
constexpr double kTiledTolerance = 1e-5;

TEST(OutOfCore, MatchesFloat64ForRaggedSizesAndEveryLayout) {
  const auto storages = {Storage::kRowMajor, Storage::kColumnMajor, Storage::kStrided};
  for (const ProductSize size : std::vector<ProductSize>{
           {1, 1, 1}, {16, 32, 16}, {1, 70, 33}, {49, 1, 17}, {35, 50, 1}, {83, 67, 53}}) {
    for (const Storage left : storages) {
      for (const Storage right : storages) {
        for (const Added added : {Added::kNothing, Added::kBias, Added::kOutput, Added::kMatrix}) {
          TiledProblem problem(size, left, right, added);
          ASSERT_LT(problem.error_of(problem.solve(tiled_config(3, 20))), kTiledTolerance)
              << size.rows << " x " << size.columns << " x " << size.depth << ", left "
              << static_cast<int>(left) << ", right " << static_cast<int>(right) << ", addend "
              << static_cast<int>(added);
        }
      }
    }
  }
}

TEST(OutOfCore, BitsDoNotDependOnDevicesOrCachesAndNoArenaOverflows) {
  for (const int64_t depth : {9, 75}) {
    TiledProblem problem({150, 131, depth}, Storage::kColumnMajor, Storage::kRowMajor,
                         Added::kOutput);
    const std::vector<float> expected = problem.solve(tiled_config(1, 1000));
    ASSERT_LT(problem.error_of(expected), kTiledTolerance);
    for (const std::size_t devices : {1, 2, 5}) {
      for (const int64_t slots : {8, 9, 17, 33, 60}) {
        for (const TileCaching cache : kCachings) {
          SCOPED_TRACE(::testing::Message()
                       << devices << " devices, " << slots << " slots, cache " << to_string(cache));
          OutOfCoreConfig config = tiled_config(devices, slots, cache);
          config.speeds.back() = 0.5;
          ASSERT_EQ(problem.solve(config), expected);
          std::vector<DeviceRecord> records;
          ASSERT_EQ(problem.solve(config, late_devices(config, records)), expected);
          for (const DeviceRecord& record : records) {
            EXPECT_LE(record.allocated_bytes, config.memory_bytes);
          }
        }
      }
    }
  }
}

TEST(OutOfCore, CountsTheBytesOfEveryCopy) {
  TiledProblem problem({40, 70, 50}, Storage::kRowMajor, Storage::kColumnMajor, Added::kBias);
  problem.solve(tiled_config(2, 40, TileCaching::kNone));
  // 3 x 5 tasks. Each reads its rows of the left matrix, and its columns of the right and the bias.
  EXPECT_EQ(problem.total(&TileDeviceWork::tasks), 15);
  EXPECT_EQ(problem.total(&TileDeviceWork::bytes_from_host), 4 * (5 * 40 * 50 + 3 * 51 * 70));
  EXPECT_EQ(problem.total(&TileDeviceWork::bytes_from_peers), 0);
  EXPECT_EQ(problem.total(&TileDeviceWork::bytes_to_host), 4 * 40 * 70);

  problem.solve(tiled_config(1, 100));  // everything fits, so it is read once
  EXPECT_EQ(problem.total(&TileDeviceWork::bytes_from_host), 4 * (40 * 50 + 51 * 70));
}

// 16 x 16 tasks of 16 tile products each. Two arenas hold 244 of the 768 tiles: less than a third.
TEST(OutOfCore, WorkFollowsSpeedAndEachCacheLevelCutsHostTraffic) {
  TiledProblem problem({256, 256, 256});
  std::map<TileCaching, int64_t> host_bytes;
  for (const TileCaching cache : kCachings) {
    SCOPED_TRACE(to_string(cache));
    const OutOfCoreConfig config = tiled_config(2, 122, cache);
    Turns turns({0, 0, 1}, 16 * 16 * 16, 5 * 16);
    std::vector<DeviceRecord> records;
    EXPECT_LT(problem.error_of(problem.solve(config, late_devices(config, records, &turns))),
              kTiledTolerance);
    EXPECT_NEAR(static_cast<double>(problem.work[0].tasks) / problem.work[1].tasks, 2, 0.2);
    for (std::size_t d = 0; d < records.size(); ++d) {
      EXPECT_EQ(problem.work[d].bytes_from_host, records[d].uploaded_bytes);
      EXPECT_EQ(problem.work[d].bytes_from_peers, records[d].peer_bytes);
    }
    EXPECT_EQ(problem.total(&TileDeviceWork::bytes_from_peers) > 0, cache == TileCaching::kPeer);
    host_bytes[cache] = problem.total(&TileDeviceWork::bytes_from_host) +
                        problem.total(&TileDeviceWork::bytes_to_host);
  }
  EXPECT_LE(2 * host_bytes[TileCaching::kOwn], host_bytes[TileCaching::kNone]);
  EXPECT_LT(host_bytes[TileCaching::kPeer], host_bytes[TileCaching::kOwn]);
}

TEST(OutOfCore, CopiesOverlapTheArithmetic) {
  TiledProblem problem({32, 48, 64});
  const OutOfCoreConfig config = tiled_config(1, 8, TileCaching::kNone);  // batches of one task
  std::vector<DeviceRecord> records;
  problem.solve(config, late_devices(config, records));
  EXPECT_EQ(records[0].products, 24);
  EXPECT_EQ(records[0].products_during_load, 23);        // all but the last product
  EXPECT_EQ(records[0].products_during_write_back, 20);  // all but the first task's
}

TEST(OutOfCore, RejectsAnArenaThatIsTooSmallForATask) {
  OutOfCoreConfig config = tiled_config(2, 8);
  config.memory_bytes -= 1;
  const Error error = caught([&] { TiledProblem({40, 40, 40}).solve(config); });
  EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
  EXPECT_EQ(error.key(), "train.out_of_core.memory_bytes");
  EXPECT_THAT(error.message(), HasSubstr("needs 8192 bytes"));
}

TEST(OutOfCore, ACopyThatMissesItsDeadlineIsATimeout) {
  OutOfCoreConfig config = tiled_config(2, 8);
  config.host_bytes_per_s = 1;
  EXPECT_EQ(caught([&] { TiledProblem({40, 40, 40}).solve(config); }).code(), ErrorCode::kTimeout);
}

TEST(OutOfCore, TheErrorOfAnyDeviceReachesTheCaller) {
  for (const std::size_t failing : {0, 1}) {
    const OutOfCoreConfig config = tiled_config(2, 40);
    Turns turns({failing}, 1, 0);  // the other device cannot take all tasks first
    std::vector<DeviceRecord> records;
    TileDevices devices = late_devices(config, records, &turns);
    records[failing].before_product = [&] {
      turns.take(failing);
      throw Error(ErrorCode::kPeerLost, "unplugged");
    };
    TiledProblem problem({90, 90, 40});
    EXPECT_EQ(caught([&] { problem.solve(config, std::move(devices)); }).message(), "unplugged");
  }
}

TEST(TileTaskQueue, GivesEveryTaskOnceInBatchesThatShrink) {
  TileTaskQueue queue(7, 3, 4, 2);
  std::set<std::pair<int64_t, int64_t>> seen;
  std::vector<std::size_t> batches;
  for (auto tasks = queue.take(4); !tasks.empty(); tasks = queue.take(4)) {
    batches.push_back(tasks.size());
    for (const TileTask& task : tasks) {
      EXPECT_TRUE(task.row < 7 && task.column < 3 && seen.emplace(task.row, task.column).second);
    }
  }
  EXPECT_THAT(batches, ::testing::ElementsAre(4, 4, 3, 2, 2, 1, 1, 1, 1, 1, 1));
}

TileKey left_tile(int64_t row) { return {TileOperand::kLeft, row, 0}; }

TEST(TileCache, EvictsTheLeastRecentlyUsedTileWithoutReaders) {
  TileCache cache(3, 2, [] { return nullptr; });
  cache.add(left_tile(0));  // the oldest, but still read
  cache.release(cache.add(left_tile(1)));
  cache.release(cache.add(left_tile(2)));
  cache.release(cache.find(left_tile(1)));
  cache.add(left_tile(3));
  EXPECT_NE(cache.find(left_tile(0)), nullptr);
  EXPECT_NE(cache.find(left_tile(1)), nullptr);
  EXPECT_EQ(cache.find(left_tile(2)), nullptr);
}

TEST(TileCache, LendsOnlyLoadedTilesAndKeepsTheOwnersSlots) {
  TileCache cache(2, 1, [] { return nullptr; });
  TileCache::Slot* first = cache.add(left_tile(0));
  EXPECT_EQ(cache.borrow(left_tile(0)), nullptr);
  cache.mark_loaded(first);
  cache.release(first);
  ASSERT_EQ(cache.borrow(left_tile(0)), first);
  for (const int64_t row : {1, 2}) {
    TileCache::Slot* other = cache.add(left_tile(row));
    EXPECT_NE(other, first);
    cache.mark_loaded(other);
    cache.release(other);
  }
  EXPECT_EQ(cache.borrow(left_tile(2)), nullptr);
  cache.give_back(first);
  EXPECT_NE(cache.borrow(left_tile(2)), nullptr);
  EXPECT_EQ(cache.add(left_tile(3)), first);
}

}  // namespace
}  // namespace millrace::kernels
