#include "millrace/comm/joined/joined.h"

#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <functional>
#include <map>
#include <thread>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/comm/device_tensors.h"
#include "millrace/comm/joined/group_backends.h"
#include "millrace/comm/joined/integers.h"
#include "millrace/comm/joined/program.h"
#include "millrace/comm/joined/state.h"
#include "millrace/core/world_place.h"

namespace millrace {

namespace {

constexpr int32_t kMessagesOfPiece = 1 << 16;  // more than a program sends from one to another
constexpr double kWaitSliceS = 0.1;

int position_in(const std::vector<int>& values, int value) {
  return static_cast<int>(std::ranges::find(values, value) - values.begin());
}

void copy_back(const at::Tensor& original, const at::Tensor& result) {
  if (!result.is_same(original)) {
    queue_copy(original, result);
  }
}

}  // namespace

class JoinedWorld::Member final : public Communicator, public Channel {
 public:
  Member(int rank, uint16_t lane, std::shared_ptr<State> state)
      : rank_(rank), lane_(lane), state_(std::move(state)) {
    inner_ = state_->inner.communicator(rank);
    if (lane != 0) {
      inner_ = inner_->on_lane(lane);
    }
  }

  int rank() const override { return rank_; }
  int world_size() const override { return state_->options.num_ranks; }

  Transfer send(int to, const MessageTag& tag, at::Tensor tensor) override {
    if (is_local(to)) {
      return inner_->send(to, tag, std::move(tensor));
    }
    const Transfer transfer{0, tensor.defined() ? static_cast<int64_t>(tensor.nbytes()) : 0};
    state_->send(rank_, to, tag, tensor);
    return transfer;
  }

  Transfer post(std::vector<PostedSend> sends,
                const std::vector<PostedReceive>& receives) override {
    if (state_->devices != nullptr && state_->devices->has_fixed_order()) {
      return state_->devices->post(*this, sends, receives);
    }
    // Gloo moves nothing until the receiver posts, and the host has no stream to wait in the rank's
    // place. The wire receives while the rank computes.
    return Communicator::post(std::move(sends), receives);
  }

  bool fix_order(bool fixed) override {
    if (state_->devices == nullptr) {
      return false;
    }
    state_->devices->fix_order(fixed && state_->sums == Sums::kBackend);
    return state_->devices->has_fixed_order();
  }

  void expect(int, const MessageTag&, const Fingerprint&) override {}

  at::Tensor receive(int from, const MessageTag& tag, const Fingerprint* expected,
                     Transfer* transfer) override {
    return inner_->receive(from, tag, expected, transfer);
  }

  bool receive_any(uint16_t lane, double wait_s, Arrived& arrived, Transfer* transfer) override {
    return inner_->receive_any(lane, wait_s, arrived, transfer);
  }

  std::unique_ptr<Communicator> on_lane(uint16_t lane) override {
    return std::make_unique<Member>(rank_, lane, state_);
  }

  std::unique_ptr<Group> group(const std::vector<int>& ranks, int stage) override;
  void abort(const Error& cause) override { state_->abort(cause); }

  void send_part(int to, const MessageTag& tag, const at::Tensor& part) override {
    last_sent_[process_of(to)] = state_->send(rank_, to, tag, part);
  }

  void land(int from, const MessageTag& tag, const at::Tensor& part) override {
    if (part.nbytes() > Frame::kInlineBytes) {
      state_->land(rank_, from, tag, part);
    }
  }

  void receive_part(int from, const MessageTag& tag, at::Tensor& part, double& wait_s) override {
    const Fingerprint expected = fingerprint_of(part);
    Transfer transfer;
    const at::Tensor received = inner_->receive(from, tag, &expected, &transfer);
    wait_s += transfer.wait_s;
    if (received.data_ptr() != part.data_ptr()) {
      std::memcpy(part.data_ptr(), received.data_ptr(), part.nbytes());
    }
    if (part.nbytes() > Frame::kInlineBytes) {
      state_->forget_landing(rank_, from, tag);
    }
  }

  void finish() override {
    Deadline deadline = state_->start_deadline();
    for (const auto& [process, number] : last_sent_) {
      // In slices, since an abort does not end the engine's wait.
      while (!state_->wire->wait_sent(process, number, kWaitSliceS)) {
        if (state_->inner.abort_flag().raised()) {
          state_->inner.abort_flag().rethrow();
        }
        if (deadline.has_passed()) {
          throw Error(ErrorCode::kTimeout,
                      fmt::format("{} did not receive a message from rank {} within {:g} s",
                                  state_->describe(process), rank_, state_->options.timeout_s))
              .at_key("parallel.timeout_s")
              .at_rank(rank_);
        }
        // The engine may know that a process is lost before its last words are heard here.
        std::this_thread::sleep_for(std::chrono::milliseconds(1));
      }
    }
    last_sent_.clear();
  }

  bool is_local(int rank) const {
    return rank >= state_->local_ranks.front() && rank <= state_->local_ranks.back();
  }
  int process_of(int rank) const { return state_->process_of(rank); }
  uint16_t lane() const { return lane_; }
  Communicator& inner() { return *inner_; }
  State& state() { return *state_; }

 private:
  const int rank_;
  const uint16_t lane_;  // of its groups
  const std::shared_ptr<State> state_;
  std::unique_ptr<Communicator> inner_;
  std::map<int, uint64_t> last_sent_;  // of a program's parts, by process
};

class JoinedWorld::ReducingGroup final : public Group, private BackendCollectives {
 public:
  // `name` is equal on all members and of no other group.
  ReducingGroup(Member& member, std::vector<int> ranks, int stage, std::string name)
      : own_(member), ranks_(std::move(ranks)), name_(std::move(name)) {
    key_ = static_cast<int32_t>(std::hash<std::string>{}(name_));
    std::map<std::string, int> hosts;
    std::vector<int> local;
    int process = -1;
    for (const int rank : ranks_) {
      if (own_.is_local(rank)) {
        local.push_back(rank);
      }
      if (own_.process_of(rank) == process) {
        continue;
      }
      process = own_.process_of(rank);
      leaders_.push_back(rank);
      processes_.push_back(process);
      const std::string host = own_.state().wire->host_of(process);
      host_of_leader_.push_back(
          hosts.try_emplace(host, static_cast<int>(hosts.size())).first->second);
    }
    leader_ = local.front();
    locals_ = local;
    if (local.size() > 1) {
      local_ = own_.inner().group(local, stage);
    }
    index_ = position_in(leaders_, leader_);
    set_up_backends(stage);
    const std::lock_guard lock(own_.state().groups_mutex);
    choose_ = own_.state().options.choose;
    if (stage != Communicator::kNoStage) {
      codec_ = own_.state().options.codec;
    }
  }

  const std::vector<int>& ranks() const override { return ranks_; }
  int member() const override { return position_in(ranks_, own_.rank()); }

  Transfer all_reduce_sum(at::Tensor& tensor) override {
    check_summable(tensor);
    if (backend_dtype(tensor) != at::ScalarType::Undefined) {
      return start_all_reduce(tensor)->wait();
    }
    const int64_t number = sequence_++;
    at::Tensor sum = tensor.to(accumulation_dtype(tensor.scalar_type()));
    Transfer transfer;
    if (local_ != nullptr) {
      transfer = local_->all_reduce_sum(sum);
    }
    if (own_.rank() == leader_) {
      at::Tensor staged = staged_on_host(sum);
      reduce_on_host(staged, codec_of(tensor), number, transfer.wait_s);
      copy_back(sum, staged);
    }
    if (local_ != nullptr) {
      transfer.wait_s += local_->broadcast(sum, 0).wait_s;
    }
    copy_back(tensor, sum);
    const auto members = static_cast<int64_t>(ranks_.size());
    transfer.bytes = 2 * (members - 1) * static_cast<int64_t>(tensor.nbytes()) / members;
    return transfer;
  }

  Transfer broadcast(const at::Tensor& tensor, int root) override {
    check_broadcast(tensor, root);
    const int source = ranks_[static_cast<std::size_t>(root)];
    Transfer transfer;
    if (local_ != nullptr && own_.is_local(source)) {
      transfer += local_->broadcast(tensor, position_in(locals_, source));
    }
    const int64_t number = sequence_++;
    if (own_.rank() == leader_) {
      const BackendCall call{BackendCall::Kind::kBroadcast, tensor, tensor,
                             position_in(processes_, own_.process_of(source))};
      transfer += wire_has_backend_ ? run_in_pieces(call) : pass_along(call, number);
    }
    if (local_ != nullptr && !own_.is_local(source)) {
      transfer += local_->broadcast(tensor, 0);
    }
    return transfer;
  }

  BackendCollectives* backend() override {
    const bool offered = sums_ == Sums::kBackend && leaders_.size() == ranks_.size();
    return offered ? static_cast<BackendCollectives*>(this) : nullptr;
  }

  Transfer barrier() override {
    at::Tensor one = at::zeros({1}, at::kDouble);
    Transfer transfer = all_reduce_sum(one);
    transfer.bytes = 0;
    return transfer;
  }

 private:
  void set_up_backends(int stage) {
    State& state = own_.state();
    GroupBackends::Setup setup;
    setup.processes = processes_;
    setup.host.connect = state.wire->backend();
    setup.host.place =
        backend_place(name_, processes_, state.wire->process(), state.options.timeout_s);
    setup.host.members = describe_processes(processes_);
    setup.host.activity = state.inner.activity();
    setup.devices = state.devices.get();
    setup.maximum = [this](std::vector<int64_t> values) { return maximum(std::move(values)); };
    // On a ring, a member waits for the one before it.
    const RankWait entry{
        .rank = own_.rank(),
        .from = index_ == 0 ? leaders_.back() : leaders_[static_cast<std::size_t>(index_ - 1)],
        .tag = {.kind = kProgramMessage, .stage = stage}};
    setup.run_wait = [&state, entry](const BackendGroup::Wait& wait) {
      state.run_listed(entry, wait);
    };
    wire_has_backend_ = setup.host.connect != nullptr;
    sums_ = state.sums;
    backends_ =
        std::make_unique<GroupBackends>(std::move(setup), state.inner.abort_flag(), state.counters);
  }

  bool has_device_backend() const override { return own_.state().devices != nullptr; }

  std::unique_ptr<PendingCollective> start_all_reduce(const at::Tensor& tensor) override {
    check_summable(tensor);
    const at::ScalarType dtype = backend_dtype(tensor);
    if (dtype == at::ScalarType::Undefined) {
      at::Tensor sum = tensor;
      return finished_collective(all_reduce_sum(sum));
    }
    return backends_->start({BackendCall::Kind::kAllReduce, tensor, tensor}, dtype);
  }

  std::unique_ptr<PendingCollective> start_all_gather(const at::Tensor& whole,
                                                      const at::Tensor& own) override {
    return backends_->start({BackendCall::Kind::kAllGather, whole, own}, own.scalar_type());
  }

  std::unique_ptr<PendingCollective> start_reduce_scatter(const at::Tensor& own,
                                                          const at::Tensor& whole) override {
    return backends_->start({BackendCall::Kind::kReduceScatter, own, whole}, own.scalar_type());
  }

  void check_summable(const at::Tensor& tensor) const {
    if (!tensor.defined() || !tensor.is_contiguous() || !is_summable(tensor.scalar_type())) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("an all-reduce sums contiguous float16, bfloat16, float32 or float64 "
                              "tensors, found {}",
                              to_string(fingerprint_of(tensor))))
          .at_rank(own_.rank());
    }
  }

  const Codec* codec_of(const at::Tensor& tensor) const {
    return tensor.scalar_type() == at::kFloat ? codec_.get() : nullptr;
  }

  // The dtype in which the device backend sums the tensor. Undefined: it is staged on the host.
  at::ScalarType backend_dtype(const at::Tensor& tensor) const {
    const Codec* codec = codec_of(tensor);
    const DeviceTransfers* devices = own_.state().devices.get();
    if (devices == nullptr || !devices->carries(tensor)) {
      return at::ScalarType::Undefined;
    }
    if (codec == nullptr) {
      return tensor.scalar_type();
    }
    if (codec->cast() == CodecCast::kNone) {
      return at::ScalarType::Undefined;
    }
    return codec->cast() == CodecCast::kFloat16 ? at::kHalf : at::kBFloat16;
  }

  // An all-reduce or a broadcast. Each piece has its own deadline, so that a large tensor does not
  // time out on a slow link.
  Transfer run_in_pieces(const BackendCall& call) {
    const at::Tensor flat = call.output.view({call.output.numel()});
    const int64_t piece = kPieceBytes / static_cast<int64_t>(flat.element_size());
    Transfer transfer;
    for (int64_t begin = 0; begin < flat.numel(); begin += piece) {
      const at::Tensor part = flat.narrow(0, begin, std::min(piece, flat.numel() - begin));
      transfer += backends_->start({call.kind, part, part, call.root}, part.scalar_type())->wait();
    }
    return transfer;
  }

  // A broadcast on the wire: each leader passes the pieces on to the next.
  Transfer pass_along(const BackendCall& call, int64_t number) {
    const auto count = static_cast<int>(leaders_.size());
    const int previous = leaders_[static_cast<std::size_t>((index_ + count - 1) % count)];
    const int next = (index_ + 1) % count;
    const at::Tensor staged = staged_on_host(call.output);
    const at::Tensor flat = staged.view({staged.numel()});
    const int64_t piece = kPieceBytes / static_cast<int64_t>(flat.element_size());
    Transfer transfer{0, call.sent_bytes(index_, count)};
    MessageTag tag{kProgramMessage, key_, number, 0, 0, own_.lane()};
    for (int64_t begin = 0; begin < flat.numel(); begin += piece, ++tag.tensor) {
      at::Tensor part = flat.narrow(0, begin, std::min(piece, flat.numel() - begin));
      if (index_ != call.root) {
        own_.receive_part(previous, tag, part, transfer.wait_s);
      }
      if (next != call.root) {
        own_.send_part(leaders_[static_cast<std::size_t>(next)], tag, part);
      }
    }
    own_.finish();
    copy_back(call.output, staged);
    return transfer;
  }

  // Elementwise over the leaders, by dissemination in log2(leaders) rounds.
  std::vector<int64_t> maximum(std::vector<int64_t> values) {
    MessageTag tag{kOrderMessage, key_, sequence_++, 0, 0, own_.lane()};
    const auto own = static_cast<std::size_t>(index_);
    const std::size_t count = leaders_.size();
    for (std::size_t distance = 1; distance < count; distance *= 2, ++tag.tensor) {
      const at::Tensor sent = tensor_of_integers(values);
      const Fingerprint expected = fingerprint_of(sent);
      own_.send(leaders_[(own + distance) % count], tag, sent);
      const std::vector<int64_t> others = integers_of_tensor(
          own_.receive(leaders_[(own + count - distance) % count], tag, &expected, nullptr));
      for (std::size_t i = 0; i < values.size(); ++i) {
        values[i] = std::max(values[i], others[i]);
      }
    }
    return values;
  }

  void reduce_on_host(at::Tensor& tensor, const Codec* codec, int64_t number, double& wait_s) {
    const int64_t elements = tensor.numel();
    const ChosenCollective chosen =
        choose_ ? choose_(leaders_, elements, static_cast<int64_t>(tensor.element_size()))
                : ChosenCollective();
    if (chosen.name == "native" && wire_has_backend_) {
      const BackendCall call{BackendCall::Kind::kAllReduce, tensor, tensor};
      // Pieces would change the rounding of a run that names this collective.
      const Transfer moved = sums_ == Sums::kBackend
                                 ? run_in_pieces(call)
                                 : backends_->start(call, tensor.scalar_type())->wait();
      wait_s += moved.wait_s;
      return;
    }
    if (chosen.name == "native") {
      if (native_ == nullptr) {
        if (own_.state().options.follows_progress) {
          maximum({0});  // waits for slow members, which native() does only for a fixed time
        }
        native_ = own_.state().wire->native(processes_, name_, own_.state().options.timeout_s);
      }
      Deadline deadline = own_.state().start_deadline();
      native_->all_reduce_sum(tensor, deadline);
      count_collective(own_.state().counters, {BackendCall::Kind::kAllReduce, tensor, tensor},
                       index_, static_cast<int>(leaders_.size()));
      return;
    }
    at::Tensor flat = tensor.view({elements});
    const int64_t piece = kPieceBytes / static_cast<int64_t>(tensor.element_size());
    int32_t first_message = 0;
    for (int64_t begin = 0; begin < elements; begin += piece, first_message += kMessagesOfPiece) {
      const int64_t size = std::min(piece, elements - begin);
      at::Tensor part = flat.narrow(0, begin, size);
      const MessageTag tag{kProgramMessage, key_, number, first_message, 0, own_.lane()};
      wait_s += run_program(program(chosen, size), leaders_, tag, part, scratch_, own_, codec);
    }
  }

  // Made once for each size.
  const MemberProgram& program(const ChosenCollective& chosen, int64_t elements) {
    auto& known = programs_[{chosen.name, elements}];
    if (known == nullptr) {
      CollectiveConfig config;
      config.num_members = static_cast<int>(leaders_.size());
      config.elements = elements;
      config.host_of_member = host_of_leader_;
      config.grid = chosen.grid;
      known = std::make_unique<MemberProgram>(make_member_program(chosen.name, config, index_));
    }
    return *known;
  }

  Member& own_;
  const std::vector<int> ranks_;
  const std::string name_;
  int32_t key_ = 0;
  std::vector<int> leaders_;    // the first member in each process
  std::vector<int> processes_;  // theirs
  std::vector<int> host_of_leader_;
  std::vector<int> locals_;
  int leader_ = 0;                // of this process
  int index_ = 0;                 // this process's, among the leaders
  std::unique_ptr<Group> local_;  // null when there is one member here
  ChooseCollective choose_;
  std::shared_ptr<const Codec> codec_;
  bool wire_has_backend_ = false;
  Sums sums_ = Sums::kRankOrder;
  std::unique_ptr<GroupBackends> backends_;
  std::unique_ptr<NativeReduction> native_;
  std::map<std::pair<std::string, int64_t>, std::unique_ptr<MemberProgram>> programs_;
  at::Tensor scratch_;
  int64_t sequence_ = 0;
};

std::unique_ptr<Group> JoinedWorld::Member::group(const std::vector<int>& ranks, int stage) {
  const bool all_local =
      std::all_of(ranks.begin(), ranks.end(), [this](int rank) { return is_local(rank); });
  const bool valid =
      std::find(ranks.begin(), ranks.end(), rank_) != ranks.end() &&
      std::adjacent_find(ranks.begin(), ranks.end(), std::greater_equal<>()) == ranks.end() &&
      ranks.front() >= 0 && ranks.back() < world_size();
  if (all_local || !valid) {
    return inner_->group(ranks, stage);  // which also says what is wrong
  }
  int64_t call = 0;
  {
    const std::lock_guard lock(state_->groups_mutex);
    call = state_->num_groups[{lane_, stage, ranks, rank_}]++;
  }
  std::vector<std::string> parts;
  for (const int rank : ranks) {
    parts.push_back(std::to_string(rank));
  }
  const std::string name =
      fmt::format("{}{}ranks {} #{}", lane_ == 0 ? "" : fmt::format("channel {} ", lane_),
                  stage == kNoStage ? "" : fmt::format("stage {} ", stage), join(parts, ","), call);
  return std::make_unique<ReducingGroup>(*this, ranks, stage, name);
}

void JoinedWorld::broadcast_tensor(const at::Tensor& tensor, int root) {
  if (first_ranks_ == nullptr) {
    constexpr int kOwnStage = Communicator::kNoStage - 1;  // apart from the ranks' groups
    std::vector<int> ranks;
    for (int each = 0; each < num_processes(); ++each) {
      ranks.push_back(ranks_of_process(num_ranks(), num_processes(), each).front());
    }
    first_rank_ = communicator(local_ranks().front());
    first_ranks_ = first_rank_->group(ranks, kOwnStage);
  }
  try {
    first_ranks_->broadcast(tensor, root);
  } catch (const Error& error) {
    abort(error);
    throw;
  }
}

std::unique_ptr<Communicator> JoinedWorld::communicator(int rank) {
  MILLRACE_CHECK(std::find(state_->local_ranks.begin(), state_->local_ranks.end(), rank) !=
                     state_->local_ranks.end(),
                 fmt::format("rank {} of another process", rank));
  return std::make_unique<Member>(rank, uint16_t{0}, state_);
}

}  // namespace millrace
