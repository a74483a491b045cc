"""Optimizing Performance of Recurrent Neural Networks on GPUs: its kernel, and its wavefront in training."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Tables, Training, times


def run(context: Context) -> Outcome:
    hidden, length, steps = context.size(full=(128, 100, 20), short=(16, 12, 3))
    sizes = {"lstm.layers": 4, "lstm.hidden": hidden, "lstm.batch": 16, "lstm.steps": length}
    kernels = [context.json("bench", "lstm", "--repeats=3", settings=sizes) for _ in range(context.rounds)]
    gains = [each["one_thread_speedup"] for each in kernels]
    tables: Tables = {
        "model": {"name": "lstm-lm", "layers": 4, "width": hidden},
        "data": {"name": "text", "path": "/usr/share/common-licenses/GPL-3", "length": length},
        "parallel": {"workers": 1, "threads": 2},
        "train": {"batch": 16, "drop_last": True, "max_steps": steps},
    }

    def train(*fused: str) -> Training:
        return context.train(tables, {"train.fusion.layers": fused})

    training = context.paired(partial(train, "lstm1..lstm4"), train)
    return Outcome(
        figure=f"on one thread, {times(gains)} the naive forward pass, and "
        f"{times([each['library_speedup'] for each in kernels])} that pass in libtorch's operators; with two "
        f"threads on both sides, the wavefront trains {training.speedup()} as fast",
        setting=f"4 LSTM layers of {hidden} units, batch 16, length {length}, no momentum",
        gains=gains,
    )


EXPERIMENT = Experiment(
    paper="RNN optimization",
    claim="about 11x a naive forward pass, for 4 LSTM layers of 512 units at batch 64 on an M40",
    kind="real",
    criterion=Criterion("forward speed over the naive pass", paper=11),
    differences="Only a GPU pays for kernel launches and idles during small products.",
    run=run,
    confirmed=False,
    chosen_after="128 units, not 256; the libtorch baseline",
)
