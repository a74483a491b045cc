# Two hosts for the tests of real launchers: node1 and node2, each with a network, a name and a /run of
# its own, and with the /etc/hosts that Debian installs, where a host's own name is 127.0.1.1. Sourced
# with the programs that the test needs; skips it without one of them or the right to make namespaces.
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
  exec unshare --pid --fork --mount-proc --kill-child bash "$0"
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

for n in 1 2; do
  printf '127.0.0.1 localhost\n127.0.1.1 node%s\n192.168.78.%s node%s\n' $n $((3 - n)) $((3 - n)) > "$work/hosts$n"
  unshare --net --uts --mount sh -ec "hostname node$n; mount --bind '$work/hosts$n' /etc/hosts
    mount -t tmpfs none /run; touch '$work/up$n'; exec sleep infinity" &
  holder[node$n]=$!
  await node$n test -e "$work/up$n"
done
on node1 ip link add eth0 type veth peer name eth0 netns "${holder[node2]}"
for n in 1 2; do
  on node$n sh -ec "ip addr add 192.168.78.$n/24 dev eth0; ip link set eth0 up; ip link set lo up"
done

"$MILLRACE" train "$config" --run-dir "$work/threads" &> "$work/out" || complain "threads: $(cat "$work/out")"

expect_as_threads() {  # NAME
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
