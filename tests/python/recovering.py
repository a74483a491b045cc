"""A run whose result depends on its data order, schedulers and a callback's state, and its PyTorch twin.

As a script under a launcher, it takes a fault's name and the table ``parallel`` as JSON. The variable
EXPERIMENT may name another class.
"""

import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.nn import functional as F
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset
from training import mlp, points, train_eagerly

import millrace

EPOCHS, SAMPLES, STEPS = 3, 40, 21
TEST_BATCH = points(6, seed=1)


class Decay:
    """Raises the weight decay at each step that it sees."""

    def __init__(self, optimizer):
        self.optimizer, self.seen = optimizer, 0

    def on_step(self, event):
        self.seen += 1
        self.optimizer.param_groups[0]["weight_decay"] = 0.01 * self.seen

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


class Experiment:
    def __init__(self, optimizer=torch.optim.AdamW):
        self.model = mlp()
        self.optimizer = optimizer(self.model.parameters(), lr=0.02)
        self.decay = Decay(self.optimizer)
        self.schedulers = [
            lr_scheduler.ExponentialLR(self.optimizer, 0.95),
            lr_scheduler.ReduceLROnPlateau(self.optimizer, factor=0.5, patience=0, threshold=0.9),
        ]
        generator = torch.Generator().manual_seed(3)
        self.loader = DataLoader(TensorDataset(*points(SAMPLES)), 6, shuffle=True, generator=generator)

    def trainer(self, *callbacks, **options):
        options |= {"callbacks": [self.decay, *callbacks], "lr_scheduler": self.schedulers, "run_dir": "run"}
        options |= {"loss": F.cross_entropy, "train": {"checkpoint_every_steps": 4}}
        return millrace.Trainer(self.model, self.optimizer, **options)

    def fit(self, trainer, epochs=EPOCHS):
        return trainer.fit(self.loader, [TEST_BATCH], epochs=epochs)

    def in_pytorch(self):
        for _ in range(EPOCHS):
            for batch in self.loader:
                train_eagerly(self.model, self.optimizer, F.cross_entropy, [batch], self.schedulers[0])
                self.decay.on_step(None)
            self.schedulers[1].step(F.cross_entropy(self.model(TEST_BATCH[0]), TEST_BATCH[1]).item())
        return self.model


class Loop(Experiment):
    """A user's own loop, which edits a weight and shuffles with the generator that its evaluations use."""

    def fit(self, trainer, after_step=lambda step: None):
        def step(batch):
            loss = trainer.step(batch)
            after_step(trainer.global_step)
            return loss

        self._run(step, lambda loader: trainer.evaluate(loader)["loss"])

    def trainer(self, *callbacks, **options):
        defaults = {"loss": F.cross_entropy, "run_dir": "run", "train": {"checkpoint_every_steps": 4}}
        options |= {"callbacks": [self.decay, *callbacks], "lr_scheduler": self.schedulers[0]}
        return millrace.Trainer(self.model, self.optimizer, **(defaults | options))

    def in_pytorch(self, *callbacks):
        def step(batch):
            (loss,) = train_eagerly(self.model, self.optimizer, F.cross_entropy, [batch], self.schedulers[0])
            for callback in (self.decay.on_step, *callbacks):
                callback(None)
            return loss

        self._run(step, lambda loader: sum(F.cross_entropy(self.model(x), y).item() for x, y in loader))
        return self.model

    def shrink(self, event):
        self.model[2].weight.data.mul_(0.9)

    def _run(self, step, evaluate):
        # Under a launcher, only process 0 draws in an evaluation.
        generator = None if "RANK" in os.environ else self.loader.generator
        self.losses, test = [], DataLoader(TensorDataset(*TEST_BATCH), 6, generator=generator)
        for _ in range(EPOCHS):
            for index, batch in enumerate(self.loader):
                self.losses.append(step(batch))
                if index == 1:
                    self.model.load_state_dict({"0.bias": batch[0][:2].flatten()}, strict=False)
            self.losses.append(evaluate(test))
            self.schedulers[1].step(self.losses[-1])


class RestartedLoop(Loop):
    def fit(self, trainer):
        for step in range(trainer.global_step, STEPS):
            trainer.step(points(6, step))

    def _run(self, step, evaluate):
        for number in range(STEPS):
            step(points(6, number))


class ShardedLoop(Loop):
    """Each of two processes passes half of RestartedLoop's batches."""

    def trainer(self, *callbacks, **options):
        return super().trainer(*callbacks, batches="local", **options)

    def fit(self, trainer):
        for step in range(STEPS):
            trainer.step(tuple(each.chunk(2)[int(os.environ["RANK"])] for each in points(6, step)))


class Faults:
    """Signals a trainer's last process once after each of these steps and evaluations."""

    def __init__(self, steps=(), evaluations=(), number=signal.SIGKILL):
        self._steps, self._evaluations, self._number = set(steps), set(evaluations), number
        self._earlier = set()
        self._earlier = set(self.processes())
        self.recoveries = []

    def processes(self):
        listed = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
        return [pid for pid in map(int, listed) if pid not in self._earlier]

    def strike(self):
        pid = self.processes()[-1]
        os.kill(pid, self._number)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)

    def on_step(self, event):
        self.after_step(event.step)

    def after_step(self, step):
        self._strike_once(self._steps, step)

    def on_eval(self, event):
        self._strike_once(self._evaluations, event.step)

    def on_recovery(self, event):
        self.recoveries.append((event.method, event.step, event.workers))

    def _strike_once(self, due, step):
        if step in due:
            due.remove(step)
            self.strike()


def await_file(name):
    deadline = time.monotonic() + 240
    while not Path(name).exists():
        assert time.monotonic() < deadline, name
        time.sleep(0.05)


def no_fault(event):
    pass


def kill_process_1(event):
    if event.step == 10:
        with contextlib.suppress(FileExistsError):
            Path("killed").touch(exist_ok=False)
            os.kill(int(Path("1.pid").read_text()), signal.SIGKILL)


def await_other_hosts(event):
    """One host waits for a second at step 6, and two wait at step 13 until it has left."""
    hosts = int(os.environ["WORLD_SIZE"])
    with Path("steps").open("a") as log:
        print(hosts, event.step, file=log)
    if (hosts, event.step) in ((1, 6), (2, 13)):
        Path(f"waiting{hosts}").touch()
        await_file("left")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))  # no last checkpoint
    rank, experiment = os.environ["RANK"], globals()[os.environ.get("EXPERIMENT", "Experiment")]()
    Path(f"{rank}.pid").write_text(str(os.getpid()))
    with experiment.trainer(globals()[sys.argv[1]], parallel=json.loads(sys.argv[2])) as trainer:
        experiment.fit(trainer)
    torch.save(experiment.model.state_dict(), f"{rank}.pt")
