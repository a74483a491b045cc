"""A neighbour on the network reads and changes the packets between a script's hosts.

Run as a program, this file is that neighbour: the relay of a network between the test's namespaces.
"""

import json
import os
import random
import select
import shutil
import socket
import struct
import subprocess
import sys
from pathlib import Path

import numpy
import pytest
from ssh_hosts import TUNNEL, SshHosts, open_tunnel_in, wait_until

SCRIPT = """
import json, sys, time, torch, millrace
from pathlib import Path

def training(wrap):
    torch.manual_seed(0)
    layers = {f"private_layer_{i}": torch.nn.Linear(96, 96) for i in range(6)}
    model = torch.nn.Sequential(torch.nn.Embedding(50_000, 96).requires_grad_(False))
    for name, layer in layers.items():
        model.add_module(name, layer)
        layer.weight.requires_grad_(sys.argv[1] == "workers")
    model = wrap(model.double())
    return model, torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.1)

def step(model, optimizer):
    model(tokens).sin().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

tokens = torch.arange(40_000, 40_384).view(12, 32)
plain, its_optimizer = training(lambda model: model)
for name, tensor in [("tokens", tokens[-1]), ("weight", plain.private_layer_5.weight[1])]:
    Path(name).write_bytes(tensor.detach().numpy().tobytes()[:32])
keys = {"parallel": json.loads(sys.argv[2]), "train": {"trained_weights": sys.argv[1]}}
model, optimizer = training(lambda model: millrace.parallelize(model, **keys))
while not Path("stop").exists():
    step(model, optimizer)
    step(plain, its_optimizer)
    print("step", flush=True)
    time.sleep(0.1)
millrace.release(model)
torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=1e-9, rtol=1e-9)
print("the weights are PyTorch's")
"""


def with_tcp_checksum(packet):
    segment = bytes(packet[20:36]) + b"\0\0" + bytes(packet[38:])
    summed = bytes(packet[12:20]) + struct.pack("!HH", socket.IPPROTO_TCP, len(segment)) + segment
    total = int(numpy.frombuffer(summed + b"\0" * (len(summed) % 2), ">u2").sum()) % 0xFFFF
    return bytes(packet[:36]) + struct.pack("!H", 0xFFFF - total if total else 0) + bytes(packet[38:])


def changed(payload, earlier, fault, draw):
    """Returns as many other bytes, so that TCP notices nothing."""
    if fault == "repeat":
        return earlier if len(earlier) == len(payload) and earlier != payload else None
    if fault == "inject":
        return draw.randbytes(len(payload))
    position = draw.randrange(len(payload))
    return payload[:position] + bytes([payload[position] ^ 1 << draw.randrange(8)]) + payload[position + 1 :]


def relay(holders):
    """Appends all payloads to `capture`. A file `fault` makes it change a packet that is not ssh's."""
    devices = {
        socket.inet_aton(f"{TUNNEL}{host}"): open_tunnel_in(each) for host, each in enumerate(holders, 1)
    }
    capture, order, last = Path("capture").open("wb", 0), Path("fault"), {}  # noqa: SIM115
    print(flush=True)
    while True:
        for device in select.select(list(devices.values()), [], [])[0]:
            packet = os.read(device, 1 << 16)
            if packet[0] != 0x45 or packet[9] != socket.IPPROTO_TCP or packet[16:20] not in devices:
                continue
            start, flow = 20 + 4 * (packet[32] >> 4), packet[12:24]
            payload = packet[start:]
            capture.write(payload)
            if payload and 22 not in struct.unpack("!HH", packet[20:24]):
                if order.exists():
                    fault, seed, least = order.read_text().split()
                    new = changed(payload, last.get(flow, b""), fault, random.Random(seed))
                    if new and len(payload) >= int(least):
                        packet = with_tcp_checksum(packet[:start] + new)
                        order.unlink()
                last[flow] = payload
            os.write(devices[packet[16:20]], packet)


@pytest.fixture(scope="module")
def caches(tmp_path_factory):
    """Has the copied worker, so that it does not pass through the relay."""
    folder = tmp_path_factory.mktemp("hosts")
    (folder / "hosts.txt").write_text("node2\nnode3\n")
    with SshHosts(3, folder) as hosts:
        hosts.millrace("doctor", "--hosts", folder / "hosts.txt").finish()
    yield folder
    shutil.rmtree(folder)


@pytest.fixture
def hosts(caches):
    Path("train.py").write_text(SCRIPT)
    Path("hosts.txt").write_text(f"{TUNNEL}2\n{TUNNEL}3\n")
    with SshHosts(3, caches) as made:
        holders = [str(made._holders[host].pid) for host in made.numbers]
        neighbour = made.enter_context(
            subprocess.Popen([sys.executable, __file__, *holders], stdout=subprocess.PIPE)
        )
        made.callback(neighbour.kill)
        neighbour.stdout.readline()
        for host in made.numbers:
            made.sh(host, f"ip addr add {TUNNEL}{host}/24 dev vpn0; ip link set vpn0 mtu 16000 up")
        yield made


def start_training(hosts, trained_weights, **parallel):
    keys = json.dumps({"workers": 3, "timeout_s": 15} | parallel)
    run = hosts.millrace("run", "--hosts", "hosts.txt", "train.py", trained_weights, keys)
    await_steps(run)
    return run


def await_steps(run):
    for _ in range(3):
        run.await_line("^step$", len(run.lines))


def finish_training(run):
    Path("stop").touch()
    assert "the weights are PyTorch's" in run.finish()


@pytest.mark.parametrize("encrypt", [True, False])
def test_a_capture_holds_no_token_name_or_weight(hosts, encrypt):
    finish_training(start_training(hosts, "workers", replicas=3, **{} if encrypt else {"encrypt": False}))
    capture = Path("capture").read_bytes()
    assert len(capture) > 1e6 and b"private_layer" not in capture
    assert (Path("weight").read_bytes() in capture) != encrypt  # which shows that the search finds them
    assert not encrypt or Path("tokens").read_bytes() not in capture


def order_fault(fault, seed):
    """Odd seeds aim at tensors, and even ones mostly hit Gloo's headers and the control connections."""
    Path("order").write_text(f"{fault} {seed} {2000 * (seed % 2)}")
    Path("order").rename("fault")
    wait_until(lambda: not Path("fault").exists())


@pytest.mark.parametrize("fault", ["flip", "repeat", "inject"])
def test_changed_packets_cost_adapters_nothing(hosts, fault):
    run = start_training(hosts, "script", replicas=1)
    for seed in (1, 2):
        order_fault(fault, seed)
        await_steps(run)
    finish_training(run)


@pytest.mark.parametrize(("fault", "seed"), [("flip", 3), ("repeat", 5), ("inject", 4)])
def test_full_training_ends_with_the_right_weights_or_a_clear_error(hosts, fault, seed):
    run = start_training(hosts, "workers", replicas=1)
    order_fault(fault, seed)
    count = len(run.lines)
    wait_until(lambda: run.process.poll() is not None or len(run.lines) > count + 10)
    Path("stop").touch()
    if run.process.wait(120) == 0:
        finish_training(run)
    else:
        assert run.process.returncode == 1 and "changed on the way" in run.text, run.text
        assert "the only copy of a tensor was on" in run.text


if __name__ == "__main__":
    relay(sys.argv[1:])
