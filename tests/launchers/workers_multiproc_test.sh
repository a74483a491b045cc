#!/usr/bin/env bash
# The workers of a script on three hosts without shared folders, under OpenSSH, torchrun, Open MPI and Slurm
# themselves. A firewall is named with host and port, fixed ports pass it, and a killed script leaves no worker.
set -uo pipefail
num_nodes=3 private_folders=1
source "$(dirname "$0")/nodes.sh" millrace ssh sshd torchrun mpirun slurmctld slurmd srun munged

millrace=$(command -v millrace)
script=$work/home/script.py  # only node1 has it
on node1 cp tests/launchers/script.py "$script"
printf 'node2\nnode3\n' > "$work/hosts"
start_sshd

expect_trained() {  # NAME STATUS
  [[ $2 == 0 && $(grep -c '^trained' "$work/out") == 1 ]] && ! grep -q "without using" "$work/out" ||
    complain "$1: status $2: $(tail -20 "$work/out")"
  check_nobody_left "$1"
}

expect_line() {  # NAME PATTERN
  [[ $(wc -l < "$work/out") == 1 ]] && grep -q "$2" "$work/out" || complain "$1: $(cat "$work/out")"
  check_nobody_left "$1"
}

firewall() {  # NODE add|del ADDRESS: rejects the ephemeral ports of ADDRESS, except for answers from ssh
  on "$1" ip rule "$2" priority 1 ipproto tcp sport 1-32767 lookup main
  on "$1" ip rule "$2" priority 2 to "$3" ipproto tcp dport 32768-60999 prohibit
}

on node1 "$millrace" doctor --hosts "$work/hosts" &> "$work/out" && grep -q "^node3 .*192.168.78.3" "$work/out" ||
  complain "doctor: $(cat "$work/out")"

on node1 "$millrace" run --hosts "$work/hosts" "$script" &> "$work/out"
expect_trained ssh $?

on node1 "$millrace" run --hosts "$work/hosts" -m timeit -n 1 -r 1 'import os; os.kill(os.getpid(), 9)' &> "$work/out"
check_nobody_left "a killed script"

firewall node2 add 192.168.78.1
on node1 "$millrace" run --hosts "$work/hosts" "$script" &> "$work/out"
expect_line "a firewall before the script" "node2.*cannot reach port [0-9]* of the script's host.*MILLRACE_PORTS"
firewall node2 del 192.168.78.1

firewall node2 add 192.168.78.0/24
firewall node3 add 192.168.78.0/24
MASTER_PORT=29500 on node1 "$millrace" run --hosts "$work/hosts" "$script" &> "$work/out"
expect_line "a firewall for tensors" "node1 cannot reach node2 at 192.168.78.2, port [0-9]*"

# The firewall stays for the rest.
firewall node1 add 192.168.78.0/24
export MILLRACE_PORTS=29600-29603
on node1 python3 "$script" localhost node2 node3 &> "$work/out"
expect_trained "hosts= with fixed ports" $?

export MILLRACE_SECRET=0123456789abcdef
two=(torchrun --monitor_interval 1 --no_python --nnodes 2 --master_addr node1)
on node2 "${two[@]}" --node_rank 1 "$millrace" run "$script" &> "$work/out2" &
on node1 "${two[@]}" --node_rank 0 "$millrace" run "$script" &> "$work/out"
expect_trained torchrun $?
wait $! || complain "torchrun's second host: $(tail -20 "$work/out2")"

for node in "${nodes[@]}"; do
  firewall "$node" del 192.168.78.0/24  # mpirun and srun choose their own ports
done
on node1 mpirun --allow-run-as-root --bind-to none --mca rtc_hwloc_vmhole none --mca plm_rsh_agent "$MILLRACE_SSH" \
  -H node1,node2 -x MILLRACE_SECRET -x MILLRACE_PORTS -x MASTER_ADDR=node1 "$millrace" run "$script" &> "$work/out"
expect_trained mpirun $?

start_slurm
on node1 srun -N 2 -n 3 "$millrace" run "$script" &> "$work/out"
expect_trained srun $?
on node1 env -u MILLRACE_SECRET srun -N 2 "$millrace" run "$script" &> "$work/out" && complain "no secret: status 0"
grep -q "MILLRACE_SECRET is not set" "$work/out" || complain "no secret: $(cat "$work/out")"

exit $((failed > 0))
