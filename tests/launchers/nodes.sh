# Hosts for the tests of real launchers: node1 and node2, or as many as `num_nodes` says. Each has a network,
# a name and a /run of its own, and the /etc/hosts that Debian installs, where a host's own name is 127.0.1.1.
# With `private_folders=1`, each also has its own cache, /dev/shm and $work/home. Sourced with the programs
# that the test needs; skips it without one of them or the right to make namespaces.
for program in ip "$@"; do
  if ! command -v "$program" > /dev/null; then
    echo "skipped: $program is not installed"
    exit 77
  fi
done
# As process 1 of its own, so that all daemons end with the test, however that ends.
if (($$ != 1)); then
  if ! unshare --pid --fork --mount-proc --net true 2> /dev/null; then
    echo "skipped: no right to make namespaces"
    exit 77
  fi
  exec unshare --pid --fork --mount-proc --net --kill-child bash "$0"
fi
source "$(dirname "${BASH_SOURCE[0]}")/../processes/common.sh"

declare -A holder
on() {  # NODE COMMAND...
  nsenter --target "${holder[$1]}" --net --uts --mount --wd "${@:2}"
}

await() {  # WHAT COMMAND...: until the command succeeds, half a minute at most
  local deadline=$((SECONDS + 30))
  until "${@:2}" &> "$work/awaited"; do
    if ((SECONDS > deadline)); then
      complain "$1 did not come up: $(cat "$work/awaited")"
      exit 1
    fi
    sleep 0.1
  done
}

ip link add switch type bridge
ip link set switch up
ip link set lo up
mkdir -p "$work/cache" "$work/home"
nodes=()
for n in $(seq "${num_nodes:-2}"); do
  nodes+=("node$n")
  {
    printf '127.0.0.1 localhost\n127.0.1.1 node%s\n' "$n"
    seq "${num_nodes:-2}" | sed "/^$n\$/d; s/.*/192.168.78.& node&/"
  } > "$work/hosts$n"
  unshare --net --uts --mount sh -ec "hostname node$n; mount --bind '$work/hosts$n' /etc/hosts
    for folder in /run ${private_folders:+/dev/shm '$work/cache' '$work/home'}; do mount -t tmpfs none \"\$folder\"; done
    touch '$work/up$n'; exec sleep infinity" &
  holder[node$n]=$!
  await "node$n" test -e "$work/up$n"
  ip link add "port$n" type veth peer name eth0 netns "${holder[node$n]}"
  ip link set "port$n" master switch up
  on "node$n" sh -ec "ip addr add 192.168.78.$n/24 dev eth0; ip link set eth0 up; ip link set lo up"
done

start_sshd() {  # on every node, for $MILLRACE_SSH
  ssh-keygen -q -t ed25519 -N '' -f "$work/key"
  cat > "$work/sshd_config" << END
HostKey $work/key
AuthorizedKeysFile $work/key.pub
PasswordAuthentication no
StrictModes no
SetEnv MILLRACE_CACHE=$MILLRACE_CACHE $(env | grep -E '^(OPENBLAS_|MILLRACE_TEST_FIXED_COSTS=)' | tr '\n' ' ')
END
  echo "node* $(cat "$work/key.pub")" > "$work/known"
  cat > "$work/ssh" << END
#!/bin/sh
exec ssh -F none -i "$work/key" -o UserKnownHostsFile="$work/known" "\$@"
END
  chmod +x "$work/ssh"
  export MILLRACE_SSH=$work/ssh
  for node in "${nodes[@]}"; do
    on "$node" mkdir /run/sshd
    on "$node" "$(command -v sshd)" -f "$work/sshd_config"
    await "sshd of $node" on node1 "$work/ssh" -o BatchMode=yes "$node" true
  done
}

start_slurm() {  # on node1 and node2
  export SLURM_CONF=$work/slurm.conf
  cat > "$SLURM_CONF" << END
ClusterName=test
SlurmctldHost=node1(192.168.78.1)
AuthInfo=socket=$work/munge
StateSaveLocation=/run/state
SlurmdSpoolDir=/run/spool
ProctrackType=proctrack/linuxproc
SlurmdParameters=config_overrides
NodeName=node[1-2] NodeAddr=192.168.78.[1-2] CPUs=2
PartitionName=all Nodes=ALL Default=YES
END
  echo CgroupPlugin=cgroup/v1 > "$work/cgroup.conf"  # v2 would ask for systemd; neither is used
  mungekey --keyfile "$work/munge.key"
  munged --force --key-file "$work/munge.key" --socket "$work/munge" --pid-file "$work/munge.pid" \
    --log-file "$work/munge.log" --seed-file "$work/munge.seed" 2> /dev/null
  on node1 slurmctld -D &> "$work/slurmctld.log" &
  for node in node1 node2; do
    on $node slurmd -D &> "$work/$node.log" &
  done
  await Slurm on node1 sh -c "sinfo -h -t idle -o %D | grep -x 2 || ! tail '$work'/*.log"
}

expect_as_threads() {  # NAME
  if [[ ! -e $work/threads ]]; then
    "$MILLRACE" train "$config" --run-dir "$work/threads" &> "$work/reference" || complain "threads: $(cat "$work/reference")"
  fi
  cmp -s "$(weights "$1")" "$(weights threads)" || complain "$1: other weights than over threads: $(tail -20 "$work/out")"
  check_nobody_left "$1"
}

kill_one_on() {  # NODE
  local pid
  for pid in $(processes_left); do
    if [[ $(readlink "/proc/$pid/exe") == *millrace-torch && /proc/$pid/ns/net -ef /proc/${holder[$1]}/ns/net ]]; then
      kill -9 "$pid"
      return
    fi
  done
  complain "no process on $1: $(tail -5 "$work/out")"
  exit 1
}
