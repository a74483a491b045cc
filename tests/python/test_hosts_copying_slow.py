"""A host with a simulated GPU and no Millrace gets CUDA's libraries, which are gigabytes."""

import re
import shutil
from pathlib import Path

import pytest
import simulated_gpus
from hosting import LanguageModel, remote_devices, train_step, worker_processes
from launching import fake_ssh, hide_millrace_from  # noqa: F401
from parallelizing import assert_same_script
from torch.optim import AdamW

from millrace._parallel.routing.attachment import attachment_of


@pytest.mark.usefixtures("fake_ssh")
def test_a_host_with_a_gpu_trains_on_the_copied_libraries(capfd, request):
    driver = simulated_gpus.environment("log")["LD_PRELOAD"]
    cache = hide_millrace_from("gpu", f"export LD_PRELOAD={driver} SIMULATED_GPUS=1")
    request.addfinalizer(lambda: shutil.rmtree(cache, ignore_errors=True))

    def script(wrap):
        model = wrap(LanguageModel())
        optimizer = AdamW(model.parameters())
        for _ in range(3):
            yield train_step(model, optimizer)
        if attachment_of(model):
            assert {device.torch_device.type for device in remote_devices(model.parameters())} == {"cuda"}
            (worker,) = worker_processes()
            mapped = re.findall(r"(?m) r-xp .*? (/.*)$", Path(f"/proc/{worker}/maps").read_text())
            libraries = [each for each in mapped if re.search(r"/lib(torch|c10|cu(?!da\.)|nccl)[^/]*$", each)]
            assert any("libtorch_cuda.so" in each for each in libraries)
            assert all(each.startswith(str(cache)) for each in libraries), libraries

    hosts = ["localhost", "ssh://gpu"]
    assert_same_script(script, None, hosts=hosts, train={"trained_weights": "workers"})
    assert re.search(
        r"ssh://gpu has a GPU, so .* GB of the worker's files are copied", capfd.readouterr().err
    )
