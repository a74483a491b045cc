#include "millrace/runtime/train/membership.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <set>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/comm/engines.h"
#include "millrace/comm/launch/board_line.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/mpirun.h"
#include "millrace/comm/launch/secret_warning.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

// How often the same survivors try to connect before regroup() gives up.
constexpr int kRegroupAttempts = 3;
// Steps that follow each other sooner are not each told to a launcher on another host.
constexpr double kRowEveryS = 0.1;

// The first line in which two configurations differ, of each.
std::string first_difference(const std::string& own, const std::string& other) {
  const std::vector<std::string> a = split(own, '\n');
  const std::vector<std::string> b = split(other, '\n');
  for (std::size_t i = 0; i < std::max(a.size(), b.size()); ++i) {
    const std::string mine = i < a.size() ? a[i] : "";
    const std::string theirs = i < b.size() ? b[i] : "";
    if (mine != theirs) {
      return fmt::format("`{}` in process 0, `{}` here", theirs, mine);
    }
  }
  return "";
}

std::string variable_or_empty(const char* name) {
  const char* value = std::getenv(name);
  return value == nullptr ? "" : value;
}

// Warns once if the job, which is then on one host, has no secret. MPI admits its processes itself.
void warn_without_secret(const WorldPlace& place) {
  static std::atomic_flag has_warned;
  if (place.secret.empty() && place.process == 0 && place.engine != "mpi" &&
      !has_warned.test_and_set()) {
    print_launcher_line(secret_warning(place.started_by));
  }
}

}  // namespace

Membership::Membership(const WorldPlace& place)
    : place_(place), prints_rows_(std::getenv(kBoardLinesVariable) != nullptr) {
  board_ = prints_rows_ ? JobBoard::create(place.num_processes)
                        : open_board(place, [](const char* name) { return std::getenv(name); });
  if (board_) {
    board_->set_pid(place.process, ::getpid());
  }
}

Membership::~Membership() = default;

void Membership::join(int num_ranks, Timeout timeout, const std::string& config) {
  if (place_.num_processes <= 1) {
    return;
  }
  if (world_ == nullptr) {
    connect(num_ranks, timeout);
  }
  MILLRACE_CHECK(world_->num_ranks() == num_ranks, "the processes have met with other workers");
  const std::string leading = broadcast(*world_, config, kPatienceS);
  if (leading != config) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("process {} was given another configuration than process 0: {}; start "
                            "all with the same file and options",
                            place_.process, first_difference(config, leading)));
  }
}

void Membership::join(const ParallelConfig& keys, Timeout timeout, const std::string& config) {
  if (world_ == nullptr) {
    place_.encrypt = keys.encrypt;
    link_delay_s_ = keys.link_delay_s;
  }
  join(keys.workers, timeout, config);
}

void Membership::connect(int num_ranks, Timeout timeout) {
  at(JobPhase::kJoining);
  show_ranks(ranks_of_process(num_ranks, place_.num_processes, place_.process));
  timeout_ = timeout;
  RendezvousOptions options;
  const WorldPlace place = prepare_rendezvous(options);
  control_ = meet_processes(place, options, timeout.seconds);
  warn_without_secret(place);
  enter_world(num_ranks);
}

std::vector<std::string> Membership::exchange_status(const std::string& status, double timeout_s,
                                                     const std::function<void()>& on_wait) {
  MILLRACE_CHECK(!status.empty() && place_.engine != "mpi");
  RendezvousOptions options{.on_wait = on_wait, .status = status};
  const WorldPlace place = prepare_rendezvous(options);
  return launcher_rendezvous(place, options, timeout_s).statuses;
}

WorldPlace Membership::prepare_rendezvous(RendezvousOptions& options) {
  if (board_) {
    options.publish_port = [this](int port) { board_->set_port(port); };
    options.find_port = [this] { return board_->port(); };
  }
  options.interfaces = variable_or_empty("GLOO_SOCKET_IFNAME");
  options.secret_remedy = secret_remedy(place_.started_by);
  WorldPlace place = place_;
  place.secret = find_secret(place_, std::getenv);
  if (const std::optional<bool> one_host = runs_on_one_host(place_, std::getenv)) {
    options.several_hosts = !*one_host;
    if (*one_host && !is_loopback(place.store_host)) {
      place.store_host = "127.0.0.1";
    }
  }
  return place;
}

void Membership::enter_world(int num_ranks) {
  JoinedOptions options;
  options.num_ranks = num_ranks;
  options.timeout_s = timeout_.seconds;
  options.follows_progress = timeout_.follows_progress;
  world_ = join_world(place_, control_, std::move(options), link_delay_s_);
}

void Membership::allow_newcomers(int ranks_each, Timeout timeout) {
  ranks_each_ = ranks_each;
  timeout_ = timeout;
}

void Membership::meet_newcomers(WorldPlace meeting) {
  meeting.encrypt = place_.encrypt;
  RendezvousOptions options;
  prepare_rendezvous(options);
  Rendezvous met = rendezvous(meeting, options, meeting.join_timeout_s);
  if (control_ == nullptr) {
    Rendezvous alone{.hosts = {met.hosts.front()},
                     .address = met.address,
                     .connections = {},
                     .tensor_secret = met.tensor_secret};
    control_ = std::make_shared<ControlPlane>(std::move(alone), timeout_.seconds);
  }
  control_->admit(std::move(met));
}

void Membership::meet_as_newcomer() {
  RendezvousOptions options;
  const WorldPlace place = prepare_rendezvous(options);
  control_ = std::make_shared<ControlPlane>(rendezvous(place, options, place.join_timeout_s),
                                            timeout_.seconds);
  is_newcomer_ = true;
}

Regrouping Membership::regroup(const Error& failure) {
  if (place_.engine != "gloo" || (world_ == nullptr && ranks_each_ == 0) || control_ == nullptr) {
    throw Error(failure);
  }
  std::vector<int> members;
  int num_ranks = 0;
  if (world_ != nullptr) {
    members = control_->generation().members;
    num_ranks = world_->num_ranks();
    world_->abort(failure);
    world_->close(0);
    world_.reset();
  }
  const auto await_generation = [this] {
    return std::exchange(is_newcomer_, false) ? control_->await_admission() : control_->regroup();
  };
  std::vector<int> last_survivors;
  for (int attempts = 0; await_generation();) {
    const WorldGeneration next = control_->generation();
    Regrouping result;
    result.cause = next.cause;
    for (const int member : next.members) {
      const auto count = static_cast<int>(members.size());
      const auto before = static_cast<int>(std::ranges::find(members, member) - members.begin());
      result.survivors.push_back(before < count ? before : -1);
      result.workers += before < count
                            ? static_cast<int>(ranks_of_process(num_ranks, count, before).size())
                            : ranks_each_;
    }
    for (int member = 0; member < control_->num_members(); ++member) {
      if (!std::ranges::binary_search(next.members, member)) {
        result.lost.push_back(member);
      }
    }
    const auto num_survivors = static_cast<int>(next.members.size());
    attempts = result.survivors == last_survivors ? attempts + 1 : 1;
    last_survivors = result.survivors;
    // A newcomer that cannot connect must not end the others' run. It is blamed only if no loss
    // explains the failed attempt.
    if (leads() && attempts > 1 && num_survivors > 1 && result.survivors.back() < 0) {
      const auto first = std::find(result.survivors.begin() + 1, result.survivors.end(), -1);
      std::for_each(next.members.begin() + (first - result.survivors.begin()), next.members.end(),
                    [this](int member) { control_->dismiss(member, "could not connect"); });
      continue;
    }
    try {
      if (num_survivors > 1) {
        enter_world(result.workers);
      }
      if (control_->commit()) {
        show_ranks(ranks_of_process(result.workers, num_survivors, next.process));
        return result;
      }
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kPeerLost && error.code() != ErrorCode::kTimeout) {
        throw;
      }
    }
    world_.reset();
    if (attempts == kRegroupAttempts) {
      break;
    }
  }
  if (leads() && ranks_each_ > 0) {  // others may still join it
    for (const int member : control_->generation().members) {
      control_->dismiss(member, "could not connect");
    }
    return regroup(failure);
  }
  control_.reset();
  throw Error(failure);
}

std::string Membership::network_note() const {
  if (control_ == nullptr || world_ == nullptr) {
    return "";
  }
  const std::string interfaces = variable_or_empty("GLOO_SOCKET_IFNAME");
  return fmt::format("process {} sends and receives tensors at {}{}", place_.process,
                     control_->address(),
                     interfaces.empty() ? "" : fmt::format(" (GLOO_SOCKET_IFNAME={})", interfaces));
}

void Membership::show_ranks(const std::vector<int>& ranks) {
  if (board_) {
    board_->set_ranks(place_.process, ranks.front(), ranks.back());
    print_row();
  }
}

void Membership::print_row() {
  if (prints_rows_) {
    std::fputs((board_line(*board_, place_.process) + "\n").c_str(), stderr);
    printed_s_ = monotonic_s();
  }
}

void Membership::at(JobPhase phase) {
  if (board_ && board_->phase(place_.process) != phase) {
    board_->set_phase(place_.process, phase);
    print_row();
  }
}

void Membership::at_step(int64_t step) {
  if (board_) {
    board_->set_step(place_.process, step);
  }
  if (prints_rows_ && monotonic_s() - printed_s_ > kRowEveryS) {
    print_row();
  }
}

void Membership::planned(const Plan& plan, const std::shared_ptr<const Reductions>& reductions) {
  if (world_ == nullptr) {
    return;
  }
  world_->reduce_by(
      [reductions](const std::vector<int>& leaders, int64_t elements, int64_t element_bytes) {
        const TimedCollective chosen = reductions->choose(leaders, elements, element_bytes);
        return ChosenCollective{chosen.name, chosen.grid};
      },
      monitor_reduction_codec(reductions->codec(), warn_leader(*world_)),
      plan.backend_collectives ? Sums::kBackend : Sums::kRankOrder);
  std::set<int> stages;
  for (const int rank : world_->local_ranks()) {
    const std::vector<int> held = plan.stages_of_rank(rank);
    stages.insert(held.begin(), held.end());
  }
  std::vector<std::string> names;
  for (const int stage : stages) {
    names.push_back(std::to_string(stage));
  }
  if (board_) {
    board_->set_stages(place_.process,
                       names.empty()
                           ? "no stage"
                           : fmt::format("{} {} of {}", names.size() == 1 ? "stage" : "stages",
                                         millrace::join(names, ", "), plan.num_stages()));
  }
}

void Membership::leave() {
  if (world_ != nullptr) {
    world_->close(kPatienceS);
  }
  control_.reset();
  // Whoever failed or was killed is reported elsewhere. A frozen process would go unnoticed.
  const std::optional<Error> cause = world_ != nullptr ? world_->first_cause() : std::nullopt;
  if (cause && cause->code() == ErrorCode::kTimeout) {
    throw Error(*cause);
  }
  at(JobPhase::kDone);
}

void Membership::continue_alone() {
  leave();
  world_.reset();
}

void Membership::abandon_world(const Error& error) {
  if (world_ != nullptr) {
    world_->abort(error);
    world_->close(0);
  }
  control_.reset();
}

void Membership::interrupt(const Error& error) {
  abandon_world(error);
  at(JobPhase::kDone);
}

bool Membership::fail(const Error& error) {
  if (board_) {
    board_->set_failure(place_.process, error);
    print_row();
  }
  abandon_world(error);
  return board_.has_value();
}

}  // namespace millrace
