#include "millrace/methods/cloud/job_files.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <initializer_list>
#include <limits>
#include <string_view>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/secure_random.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/find_world.h"

namespace millrace::cloud {
namespace {

constexpr int kStopSeconds = 120;  // to drain the pipeline and save after a signal
constexpr int kRendezvousPort = 29500;
constexpr int kStoppedStatus = 143;  // the run has saved after SIGTERM
constexpr int kBadInputStatus = 2;
constexpr int kMaxPods = 100'000;  // of an indexed Job

constexpr const char* kSecretKey = "secret";

constexpr const char* kDrawSecret =
    R"sh($(command -p od -An -N32 -tx1 /dev/urandom | command -p tr -d ' \n'))sh";

// Runs a pod's processes and passes SIGTERM on. Unlike torchrun, it keeps the exit status that the
// failure policy reads: 2 before any other failure, and that before 143.
constexpr const char* kPodScript = R"sh(pids= index=0 result=0
trap 'kill -s TERM $pids 2>/dev/null' TERM
while [ $index -lt $LOCAL_WORLD_SIZE ]; do
  RANK=$((NODE_RANK * LOCAL_WORLD_SIZE + index)) LOCAL_RANK=$index "$@" &
  pids="$pids $!" index=$((index + 1))
done
for pid in $pids; do
  while wait $pid; status=$?; kill -0 $pid 2>/dev/null; do :; done
  case $result,$status in *,0) ;; 0,* | 143,* | *,2) result=$status ;; esac
done
exit $result)sh";

int num_nodes(const Job& job) { return job.nodes.value_or(job.processes); }
int64_t processes_per_node(const Job& job) { return job.processes / num_nodes(job); }

Error job_error(std::string message) { return {ErrorCode::kInvalidArgument, std::move(message)}; }

// Lowercase letters and digits, with the characters of `inner` between them.
bool is_dns_name(std::string_view name, std::string_view inner, std::size_t max_length) {
  const auto plain = [](char c) { return (c >= 'a' && c <= 'z') || (c >= '0' && c <= '9'); };
  return !name.empty() && name.size() <= max_length && plain(name.front()) && plain(name.back()) &&
         std::ranges::all_of(
             name, [&](char c) { return plain(c) || inner.find(c) != std::string_view::npos; });
}

// A name is written where nothing can be quoted: in #SBATCH lines and host names.
void check_job_name(const std::string& name) {
  constexpr std::size_t kMaxLength = 50;  // leaves room for the pods' suffixes
  if (!is_dns_name(name, "-", kMaxLength) || name.front() < 'a') {
    throw job_error(fmt::format(
        "--name: expected at most {} lowercase letters, digits and inner hyphens, starting with a "
        "letter, found {}",
        kMaxLength, in_quotes(name)));
  }
}

void check_job_nodes(const Job& job) {
  if (job.processes % num_nodes(job) != 0) {
    throw job_error(fmt::format("--nodes: expected a divisor of --processes {}, found {}",
                                job.processes, num_nodes(job)));
  }
}

void check_slurm_job(const Job& job) {
  check_job_name(job.name);
  check_job_nodes(job);
  if (!job.image.empty() || !job.volume_claim.empty()) {
    throw job_error("--image and --volume-claim apply to kubernetes only; remove them");
  }
  if (job.minutes && *job.minutes <= kStopSeconds / 60) {
    throw job_error(
        fmt::format("--minutes: expected more than the {} that are kept for the last "
                    "checkpoint, found {}",
                    kStopSeconds / 60, *job.minutes));
  }
  for (const std::string& word : job.command) {
    if (word.find("\r\n") != std::string::npos) {
      throw job_error(
          fmt::format("sbatch rejects the DOS line break in {}; remove it", in_quotes(word)));
    }
  }
}

// JSON holds only UTF-8, and to_json replaces other bytes.
void check_utf8(const std::string& word) {
  Value probe = Value::map();
  probe.set("word", Value::of(word));
  if (parse_json(to_json(probe), "").root != probe) {
    throw job_error(fmt::format("Kubernetes takes only UTF-8, found other bytes in {}; change it",
                                in_quotes(word)));
  }
}

void check_kubernetes_job(const Job& job) {
  constexpr std::size_t kMaxClaimLength = 253;
  check_job_name(job.name);
  check_job_nodes(job);
  if (num_nodes(job) > kMaxPods) {
    throw job_error(
        fmt::format("--processes: expected at most {} pods, found {}", kMaxPods, num_nodes(job)));
  }
  if (job.image.empty() ||
      !std::ranges::all_of(job.image, [](char c) { return c > ' ' && c <= '~'; })) {
    throw job_error(fmt::format("--image: expected a container image that has Millrace, found {}",
                                job.image.empty() ? "none" : in_quotes(job.image)));
  }
  if (!is_dns_name(job.volume_claim, "-.", kMaxClaimLength)) {
    throw job_error(fmt::format(
        "--volume-claim: expected the name of a PersistentVolumeClaim that holds the configuration "
        "and the data, found {}",
        job.volume_claim.empty() ? "none" : in_quotes(job.volume_claim)));
  }
  std::ranges::for_each(job.command, check_utf8);
}

Value fields(std::initializer_list<std::pair<const char*, Value>> members) {
  Value object = Value::map();
  for (const auto& [key, value] : members) {
    object.set(key, value);
  }
  return object;
}

// Kubernetes expands $(NAME) in a command, and reduces $$ to $.
Value unexpanded_command(const std::vector<std::string>& words) {
  Value command = Value::list();
  for (const std::string& word : words) {
    std::string escaped;
    for (const char letter : word) {
      escaped.append(letter == '$' ? 2 : 1, letter);
    }
    command.push(Value::of(std::move(escaped)));
  }
  return command;
}

// The variables from which find_world() reads a process's place.
Value pod_variables(const Job& job) {
  const auto variable = [](const char* name, std::string value) {
    return fields({{"name", Value::of(name)}, {"value", Value::of(std::move(value))}});
  };
  const Value index =
      fields({{"fieldPath",
               Value::of("metadata.annotations['batch.kubernetes.io/job-completion-index']")}});
  const Value secret = fields({{"name", Value::of(job.name)}, {"key", Value::of(kSecretKey)}});
  const bool shares_pod = processes_per_node(job) > 1;
  Value variables =
      Value::list({fields({{"name", Value::of(shares_pod ? "NODE_RANK" : "RANK")},
                           {"valueFrom", fields({{"fieldRef", index}})}}),
                   variable("WORLD_SIZE", std::to_string(job.processes)),
                   variable("MASTER_ADDR", fmt::format("{0}-0.{0}", job.name)),
                   variable("MASTER_PORT", std::to_string(kRendezvousPort)),
                   variable(kJoinTimeoutVariable, std::to_string(kClusterJoinTimeoutS)),
                   fields({{"name", Value::of(kSecretVariable)},
                           {"valueFrom", fields({{"secretKeyRef", secret}})}})});
  if (shares_pod) {
    variables.push(variable("LOCAL_WORLD_SIZE", std::to_string(processes_per_node(job))));
  }
  return variables;
}

Value pod_container(const Job& job) {
  const int64_t processes = processes_per_node(job);
  Value limits = Value::map();  // requests default to these
  if (job.cpus) {
    limits.set("cpu", Value::of(std::to_string(processes * *job.cpus)));
  }
  if (job.memory_gib) {
    limits.set("memory", Value::of(fmt::format("{}Gi", processes * *job.memory_gib)));
  }
  if (job.gpus) {
    limits.set("nvidia.com/gpu", Value::of(std::to_string(processes * *job.gpus)));
  }
  std::vector<std::string> command = job.command;
  if (processes > 1) {
    command.insert(command.begin(), {"sh", "-c", kPodScript, "sh"});
  }
  const auto mount = [](const char* name, const char* path) {
    return fields({{"name", Value::of(name)}, {"mountPath", Value::of(path)}});
  };
  return fields({{"name", Value::of("train")},
                 {"image", Value::of(job.image)},
                 {"command", unexpanded_command(command)},
                 {"workingDir", Value::of(kWorkingDirectory)},
                 {"env", pod_variables(job)},
                 {"resources", fields({{"limits", limits}})},
                 {"volumeMounts",
                  Value::list({mount("work", kWorkingDirectory), mount("shm", "/dev/shm")})}});
}

// A preempted pod is replaced without counting as a failure. So are the others, which stop with it.
Value pod_failure_rules() {
  const auto on_status = [](const char* action, int status) {
    return fields({{"action", Value::of(action)},
                   {"onExitCodes", fields({{"operator", Value::of("In")},
                                           {"values", Value::list({Value::of(status)})}})}});
  };
  const Value disrupted =
      fields({{"type", Value::of("DisruptionTarget")}, {"status", Value::of("True")}});
  return Value::list(
      {on_status("FailJob", kBadInputStatus), on_status("Ignore", kStoppedStatus),
       fields({{"action", Value::of("Ignore")}, {"onPodConditions", Value::list({disrupted})}})});
}

Value indexed_job_spec(const Job& job) {
  const Value volume =
      fields({{"name", Value::of("work")},
              {"persistentVolumeClaim", fields({{"claimName", Value::of(job.volume_claim)}})}});
  // NCCL needs more than a container's default of 64 MB.
  const Value shared_memory =
      fields({{"name", Value::of("shm")}, {"emptyDir", fields({{"medium", Value::of("Memory")}})}});
  const Value pod = fields({{"subdomain", Value::of(job.name)},
                            {"restartPolicy", Value::of("Never")},
                            {"terminationGracePeriodSeconds", Value::of(kStopSeconds)},
                            {"containers", Value::list({pod_container(job)})},
                            {"volumes", Value::list({volume, shared_memory})}});
  // One lost process fails all pods, and each of them counts against backoffLimit.
  const int64_t failures = std::min<int64_t>(int64_t{job.restarts} * num_nodes(job),
                                             std::numeric_limits<int32_t>::max());
  Value spec = fields({{"completionMode", Value::of("Indexed")},
                       {"completions", Value::of(num_nodes(job))},
                       {"parallelism", Value::of(num_nodes(job))},
                       {"backoffLimit", Value::of(failures)},
                       {"podFailurePolicy", fields({{"rules", pod_failure_rules()}})},
                       {"template", fields({{"spec", pod}})}});
  if (job.minutes) {
    spec.set("activeDeadlineSeconds", Value::of(int64_t{60} * *job.minutes));
  }
  return spec;
}

}  // namespace

std::string slurm_script(const Job& job) {
  check_slurm_job(job);
  const int64_t per_node = processes_per_node(job);
  // srun does not inherit this option from sbatch in all versions of Slurm.
  const std::string cpus = fmt::format("--cpus-per-task={}", job.cpus.value_or(1));
  std::vector<std::string> options = {"--job-name=" + job.name,
                                      fmt::format("--nodes={}", num_nodes(job)),
                                      fmt::format("--ntasks={}", job.processes),
                                      fmt::format("--ntasks-per-node={}", per_node),
                                      cpus,
                                      "--requeue",
                                      "--open-mode=append"};
  if (job.gpus) {
    options.push_back(fmt::format("--gres=gpu:{}", per_node * *job.gpus));
  }
  if (job.memory_gib) {
    options.push_back(fmt::format("--mem={}G", per_node * *job.memory_gib));
  }
  if (job.minutes) {
    options.push_back(fmt::format("--time={}", *job.minutes));
    options.push_back(fmt::format("--signal=USR1@{}", kStopSeconds));
  }
  std::string script = "#!/bin/sh\n";
  for (const std::string& option : options) {
    script += "#SBATCH " + option + "\n";
  }
  script += fmt::format("\nexport {}=\"{}\"\nexport {}={}\n", kSecretVariable, kDrawSecret,
                        kJoinTimeoutVariable, kClusterJoinTimeoutS);
  return script + fmt::format("exec srun {} {}\n", cpus, shell_command(job.command));
}

Value kubernetes_manifest(const Job& job) {
  check_kubernetes_job(job);
  const auto resource = [&job](const char* version, const char* kind, const char* key,
                               const Value& body) {
    return fields({{"apiVersion", Value::of(version)},
                   {"kind", Value::of(kind)},
                   {"metadata", fields({{"name", Value::of(job.name)}})},
                   {key, body}});
  };
  const Value secret = fields({{kSecretKey, Value::of(random_token())}});
  const Value service = fields({{"clusterIP", Value::of("None")},
                                {"publishNotReadyAddresses", Value::of(true)},
                                {"selector", fields({{"job-name", Value::of(job.name)}})}});
  return fields({{"apiVersion", Value::of("v1")},
                 {"kind", Value::of("List")},
                 {"items", Value::list({resource("v1", "Service", "spec", service),
                                        resource("batch/v1", "Job", "spec", indexed_job_spec(job)),
                                        resource("v1", "Secret", "stringData", secret)})}});
}

}  // namespace millrace::cloud
