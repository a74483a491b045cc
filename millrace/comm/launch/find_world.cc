#include "millrace/comm/launch/find_world.h"

#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <limits>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/port_range.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/first_cause.h"
#include "millrace/comm/launch/torchrun_secret.h"

namespace millrace {
namespace {

constexpr const char* kMpi = "mpi";
constexpr const char* kGloo = "gloo";

Error wrong(const char* variable, std::string message) {
  return Error(ErrorCode::kInvalidArgument, std::move(message)).at_key(variable);
}

// The names of what one launcher sets.
struct Names {
  const char* launcher;  // WorldPlace::started_by
  const char* process;
  const char* processes;
  const char* local;
};

constexpr Names kMillrace = {"millrace", kProcessVariable, kProcessesVariable,
                             kLocalProcessVariable};
constexpr Names kTorch = {"torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK"};
constexpr Names kOpenMpi = {"mpirun", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE",
                            "OMPI_COMM_WORLD_LOCAL_RANK"};
constexpr Names kMpich = {"mpiexec", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID"};
constexpr Names kSlurm = {"slurm", "SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID"};
constexpr Names kSlurmStep = {"slurm", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID"};

class Finder {
 public:
  Finder(const WorldRequest& request, const GetVariable& get) : request_(request), get_(get) {}

  WorldPlace find() const {
    if (!request_.engine.empty()) {
      check_engine(request_.engine);
    }
    WorldPlace place = find_place();
    if (place.num_processes > 1) {
      place.secret = secret();
      if (has(kJoinTimeoutVariable)) {
        place.join_timeout_s = join_timeout_s();
      }
    }
    if (has(kLaunchIdVariable)) {
      place.attempt = {.launch_id = text(kLaunchIdVariable),
                       .restarts = count(kRestartsVariable, "the number of restarts"),
                       .cause = text(kRestartCauseVariable),
                       .workers = count(kWorkersLeftVariable, "the number of workers")};
    }
    return place;
  }

  int join_timeout_s() const { return count(kJoinTimeoutVariable, "seconds"); }

  WorldPlace find_launcher() const {
    const Names* names = launcher();
    return names == nullptr ? WorldPlace{} : place_of(*names);
  }

  std::optional<int> torchrun_restarts() const {
    const std::string digits = text("TORCHELASTIC_MAX_RESTARTS");
    if (digits.empty() || digits.find_first_not_of("0123456789") != std::string::npos) {
      return std::nullopt;
    }
    int restarts = std::numeric_limits<int>::max();  // stays if the value is larger
    std::from_chars(digits.data(), digits.data() + digits.size(), restarts);
    return restarts;
  }

  // Empty unless another launcher's variables are set.
  std::string origin() const {
    const Names* names = launcher();
    if (names == nullptr || has(kJobVariable)) {
      return "";
    }
    return fmt::format(
        "{0}={1} and {2}={3} make this process part of a distributed job; to run it alone, put "
        "`env -u {0} -u {2}` before the command",
        names->process, text(names->process), names->processes, text(names->processes));
  }

 private:
  // Null if there is none.
  const Names* launcher() const {
    if (any(kMillrace)) {
      return &kMillrace;
    }
    if (has(kTorch.process)) {
      return &kTorch;
    }
    if (any(kOpenMpi)) {
      return &kOpenMpi;
    }
    const Names& slurm = has(kSlurmStep.processes) ? kSlurmStep : kSlurm;
    // sbatch calls its script task 0 of all that were asked for, and starts no other.
    const bool is_script = text("ENVIRONMENT") == "BATCH" && !has("SLURM_STEP_ID");
    const bool is_task = has(slurm.process) && has(slurm.processes) && !is_script;
    // `srun --mpi=pmi2` sets PMI_RANK too, and in an allocation MPICH's processes inherit the Slurm
    // variables of their host's proxy. Only MPICH sets the local index.
    if (any(kMpich) && (has(kMpich.local) || !is_task)) {
      return &kMpich;
    }
    return is_task ? &slurm : nullptr;
  }

  WorldPlace find_place() const {
    const Names* names = launcher();
    if (names == &kMillrace) {
      return of_millrace();
    }
    if (names == &kTorch) {
      return of_torch();
    }
    if (names == &kOpenMpi) {
      return of_open_mpi();
    }
    if (names == &kMpich) {
      return of_mpich();
    }
    if (has("PMI_PORT") && has(kMpich.local)) {
      throw wrong("PMI_PORT",
                  "`mpiexec -pmi-port` does not tell a process its rank; remove that option");
    }
    if (names != nullptr) {
      return of_slurm(*names);
    }
    if (has(kTorch.processes)) {
      throw missing(kTorch.process, kTorch.processes);
    }
    return {};
  }

  // An empty variable counts as none.
  std::string text(const char* variable) const {
    const char* value = get_(variable);
    return value == nullptr ? "" : value;
  }
  bool has(const char* variable) const { return !text(variable).empty(); }
  bool any(const Names& names) const { return has(names.process) || has(names.processes); }

  Error missing(const char* variable, const char* because_of) const {
    return wrong(variable, fmt::format("expected a value, since {} = {} marks this process as part "
                                       "of a distributed job, found none; set it, or unset {}",
                                       because_of, in_quotes(text(because_of)), because_of));
  }
  std::string need(const char* variable, const char* because_of) const {
    std::string value = text(variable);
    if (value.empty()) {
      throw missing(variable, because_of);
    }
    return value;
  }

  static int number(const char* variable, const std::string& text, int least, int most,
                    const std::string& meaning) {
    int value = 0;
    const char* end = text.data() + text.size();
    const auto [stop, error] = std::from_chars(text.data(), end, value);
    if (error != std::errc() || stop != end || value < least || value > most) {
      throw wrong(variable, fmt::format("expected {}, a whole number from {} to {}, found {}",
                                        meaning, least, most, in_quotes(text)));
    }
    return value;
  }

  int count(const char* variable, const char* meaning) const {
    return has(variable)
               ? number(variable, text(variable), 0, std::numeric_limits<int>::max(), meaning)
               : 0;
  }

  // A short one could be guessed from a recorded handshake.
  std::string secret() const {
    constexpr std::size_t kMinLength = 16;
    if (has(kSecretVariable) && text(kSecretVariable).size() < kMinLength) {
      throw wrong(
          kSecretVariable,
          fmt::format("expected at least {} characters; `openssl rand -hex 32` makes a secret",
                      kMinLength));
    }
    return has(kSecretVariable) ? text(kSecretVariable) : open_mpi_key();
  }

  // Open MPI 4's mpirun draws 128 random bits for each job, and gives them to all its processes.
  // Version 5, which lacks the first variable, does not promise every host a key.
  std::string open_mpi_key() const {
    return launcher() == &kOpenMpi && has("OMPI_MCA_ess_base_jobid")
               ? text("OMPI_MCA_orte_precondition_transports")
               : "";
  }

  // Process, number of processes and local process; one process, and nothing else of the place is
  // to be filled.
  WorldPlace place_of(const Names& names) const {
    constexpr int kMostProcesses = 1 << 20;
    WorldPlace place;
    const bool is_by_hand = &names == &kTorch && !has("TORCHELASTIC_RUN_ID");
    place.started_by = is_by_hand ? "" : names.launcher;
    place.num_processes = number(names.processes, need(names.processes, names.process), 1,
                                 kMostProcesses, "the number of processes");
    place.process = number(names.process, need(names.process, names.processes), 0,
                           place.num_processes - 1, "the index of this process in the job");
    if (has(names.local)) {
      place.local_process = number(names.local, text(names.local), 0, place.num_processes - 1,
                                   "the index of this process on its host");
    }
    if (request_.processes != 0 && request_.processes != place.num_processes) {
      throw wrong(
          names.processes,
          fmt::format("expected {} as --processes says, found a world size of "
                      "{}; remove --processes, or unset {} to start a separate job",
                      counted(request_.processes, "process"), place.num_processes, names.process));
    }
    return place;
  }

  // The store as --engine and the variables want it. mpi has none.
  void choose_engine(WorldPlace& place, const char* standard) const {
    place.engine = request_.engine.empty() ? standard : request_.engine;
  }
  void set_master(WorldPlace& place, const char* because_of) const {
    place.store_host = need("MASTER_ADDR", because_of);
    place.store_port = port("MASTER_PORT", need("MASTER_PORT", because_of), 1);
  }
  static int port(const char* variable, const std::string& text, int least) {
    return number(variable, text, least, 65535, "a port");
  }
  static void refuse_mpi(const WorldPlace& place, const char* variable) {
    if (place.engine == kMpi) {
      throw wrong(variable,
                  "the mpi backend needs processes started by mpirun; start with `mpirun -n N "
                  "millrace train ...`, or use --backend gloo");
    }
  }

  WorldPlace of_millrace() const {
    WorldPlace place = place_of(kMillrace);
    if (has(kBoardVariable)) {
      place.board_fd =
          number(kBoardVariable, text(kBoardVariable), 0, 1 << 20, "a file descriptor");
    }
    if (place.num_processes == 1) {
      return place;
    }
    place.engine = need(kEngineVariable, kProcessVariable);
    check_engine(place.engine);
    if (!request_.engine.empty() && request_.engine != place.engine) {
      throw wrong(kEngineVariable, fmt::format("expected {} as --backend says, found {}",
                                               request_.engine, place.engine));
    }
    place.job_id = need(kJobVariable, kProcessVariable);
    const std::string store = need(kStoreVariable, kProcessVariable);
    const std::size_t colon = store.rfind(':');
    if (colon == std::string::npos || colon == 0) {
      throw wrong(kStoreVariable, fmt::format("expected host:port, found {}", in_quotes(store)));
    }
    place.store_host = store.substr(0, colon);
    place.store_port = port(kStoreVariable, store.substr(colon + 1), 0);
    if (place.board_fd < 0 && place.store_port == 0) {
      throw missing(kBoardVariable, kStoreVariable);
    }
    return place;
  }

  WorldPlace of_torch() const {
    WorldPlace place = place_of(kTorch);
    if (place.num_processes == 1) {
      return place;
    }
    choose_engine(place, kGloo);
    refuse_mpi(place, kTorch.process);
    set_master(place, kTorch.process);
    if (!place.started_by.empty()) {
      // The agent's store outlives the processes that it starts anew.
      place.store_served = text("TORCHELASTIC_USE_AGENT_STORE") == "True";
      place.job_id = text("TORCHELASTIC_RUN_ID") + "." + text("TORCHELASTIC_RESTART_COUNT");
      place.join_timeout_s = kClusterJoinTimeoutS;
    }
    return place;
  }

  WorldPlace of_open_mpi() const {
    WorldPlace place = place_of(kOpenMpi);
    if (place.num_processes == 1) {
      return place;
    }
    choose_engine(place, kMpi);
    place.job_id = has("PMIX_NAMESPACE") ? text("PMIX_NAMESPACE") : text("OMPI_MCA_ess_base_jobid");
    if (has(kJobVariable)) {
      place.started_by = kMillrace.launcher;  // which called mpirun
    }
    if (place.engine != kMpi) {
      set_master(place, kOpenMpi.process);
    }
    return place;
  }

  // Hydra, the launcher of MPICH, Intel MPI and MVAPICH. The mpi backend is Open MPI's.
  WorldPlace of_mpich() const {
    WorldPlace place = place_of(kMpich);
    if (place.num_processes == 1) {
      return place;
    }
    choose_engine(place, kGloo);
    if (place.engine == kMpi) {
      throw wrong(kMpich.process,
                  "the mpi backend needs Open MPI's mpirun, but MPICH's mpiexec started this "
                  "process; use --backend gloo");
    }
    for (const char* variable : {"MASTER_ADDR", "MASTER_PORT"}) {
      if (!has(variable)) {
        throw wrong(variable, fmt::format("under MPICH's mpiexec, set MASTER_ADDR to the host of "
                                          "process 0 and MASTER_PORT to a free port there ({})",
                                          origin()));
      }
    }
    set_master(place, kMpich.process);
    return place;
  }

  WorldPlace of_slurm(const Names& names) const {
    WorldPlace place = place_of(names);
    if (place.num_processes == 1) {
      return place;
    }
    choose_engine(place, kGloo);
    const std::string job = need("SLURM_JOB_ID", names.process);
    const std::string step = has("SLURM_STEP_ID") ? text("SLURM_STEP_ID") : "0";
    place.job_id = job + "." + step;
    if (place.engine == kMpi) {
      return place;
    }
    if (has("MASTER_ADDR")) {
      place.store_host = text("MASTER_ADDR");
    } else {
      const char* list = has("SLURM_STEP_NODELIST") ? "SLURM_STEP_NODELIST" : "SLURM_JOB_NODELIST";
      try {
        place.store_host = first_host(need(list, names.process));
      } catch (Error& error) {
        throw error.at_key(list);
      }
    }
    place.store_port =
        has("MASTER_PORT") ? port("MASTER_PORT", text("MASTER_PORT"), 1) : slurm_port(job, step);
    return place;
  }

  // The same on every host, another for jobs and steps that follow each other.
  int slurm_port(const std::string& job, const std::string& step) const {
    if (const std::optional<PortRange> range = parse_port_range(get_(kPortsVariable))) {
      return range->first;
    }
    constexpr int kPorts = kLastStorePort - kFirstStorePort + 1;
    constexpr int kMost = 2147483647;
    const int64_t job_number = number("SLURM_JOB_ID", job, 0, kMost, "the job");
    const int64_t step_number = number("SLURM_STEP_ID", step, 0, kMost, "the step");
    return kFirstStorePort + static_cast<int>((job_number + 7 * step_number) % kPorts);
  }

  const WorldRequest& request_;
  const GetVariable& get_;
};

}  // namespace

WorldPlace find_world(const WorldRequest& request, const GetVariable& get) {
  return Finder(request, get).find();
}

WorldPlace find_launcher(const GetVariable& get) {
  const WorldRequest request;
  return Finder(request, get).find_launcher();
}

std::optional<bool> runs_on_one_host(const WorldPlace& place, const GetVariable& get) {
  const auto equals = [&get](const char* name, int count) {
    const char* value = get(name);
    return value == nullptr || *value == '\0' ? std::nullopt
                                              : std::optional(value == std::to_string(count));
  };
  if (place.started_by == kTorch.launcher) {
    return equals("LOCAL_WORLD_SIZE", place.num_processes);
  }
  if (place.started_by == kOpenMpi.launcher) {
    return equals("OMPI_COMM_WORLD_LOCAL_SIZE", place.num_processes);
  }
  return place.started_by == kSlurm.launcher ? equals("SLURM_STEP_NUM_NODES", 1) : std::nullopt;
}

std::string find_secret(const WorldPlace& place, const GetVariable& get) {
  const char* error_file = get("TORCHELASTIC_ERROR_FILE");
  const bool shares_one = place.started_by == kTorch.launcher && error_file != nullptr &&
                          runs_on_one_host(place, get).value_or(false);
  return place.secret.empty() && shares_one ? torchrun_secret(error_file) : place.secret;
}

int find_join_timeout_s(const GetVariable& get) {
  const WorldRequest request;
  return Finder(request, get).join_timeout_s();
}

std::optional<int> find_torchrun_restarts(const GetVariable& get) {
  const WorldRequest request;
  return Finder(request, get).torchrun_restarts();
}

Error with_world_origin(const Error& error, const GetVariable& get) {
  const WorldRequest request;
  const std::string origin = Finder(request, get).origin();
  return origin.empty() ? error
                        : with_message(error, fmt::format("{} ({})", error.message(), origin));
}

void check_engine(const std::string& engine) {
  const std::vector<std::string> names = {kGloo, "nccl", kMpi};
  if (std::find(names.begin(), names.end(), engine) == names.end()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected a communication backend, {}; found {}{}", join(names, ", "),
                            in_quotes(engine), did_you_mean(engine, names)));
  }
}

std::string first_host(std::string_view host_list) {
  const auto refuse = [&](const char* found) {
    return Error(ErrorCode::kInvalidArgument,
                 fmt::format("expected a list of hosts such as node[01-04,7], found {}: {}", found,
                             in_quotes(host_list)));
  };
  std::string host;
  for (std::size_t i = 0; i < host_list.size() && host_list[i] != ','; ++i) {
    if (host_list[i] != '[') {
      host += host_list[i];
      continue;
    }
    const std::size_t close = host_list.find(']', i);
    if (close == std::string_view::npos) {
      throw refuse("a bracket that is not closed");
    }
    const std::string_view inside = host_list.substr(i + 1, close - i - 1);
    const std::string_view first = inside.substr(0, inside.find_first_of("-,"));
    if (first.empty()) {
      throw refuse("an empty bracket");
    }
    host += first;
    i = close;
  }
  if (host.empty()) {
    throw refuse("none");
  }
  return host;
}

}  // namespace millrace
