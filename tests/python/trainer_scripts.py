"""Runs one script with Trainer and with PyTorch's own loop: its model, optimizer, and what it changes."""

import types

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim import SGD, Adam, AdamW
from training import TWO_STAGES, assert_same_weights, mlp, points, sgd

import millrace

BATCHES = [points(8, seed) for seed in range(6)]
ONE_WORKER = {"parallel": {"workers": 1}}
STAGES = {"parallel": TWO_STAGES}
REPLICAS = {"parallel": {"replicas": 2, "microbatches": 1}}
PLACEMENTS = {
    "stages": STAGES,
    "replicas": REPLICAS,
    "stage-processes": STAGES | {"processes": 2},
    "replica-processes": REPLICAS | {"processes": 2},
}


class Stop(Exception):
    pass


def stop_at(step):
    def callback(event):
        if event.step == step:
            raise Stop

    return callback


def callback(**methods):
    return types.SimpleNamespace(**methods)


def trainer_of(model, optimizer=None, **options):
    return millrace.Trainer(
        model, optimizer or sgd(model), **{"loss": F.cross_entropy} | ONE_WORKER | options
    )


def adam(model):
    return Adam(model.parameters(), lr=0.01)


def eager_step(model, optimizers, batch):
    def closure():
        model.zero_grad()
        loss = F.cross_entropy(model(batch[0]), batch[1])
        loss.backward()
        return loss

    closure()
    for optimizer in optimizers if isinstance(optimizers, list) else [optimizers]:
        optimizer.step(*[closure] * isinstance(optimizer, torch.optim.LBFGS))


def assert_script_matches(change, loop, make_model=mlp, make_optimizer=adam, **options):
    """``change(model, optimizer, step)`` runs after every step. What it returns is compared too."""
    expected, wanted = make_model(), []
    reference = make_optimizer(expected)
    for step, batch in enumerate(BATCHES, 1):
        eager_step(expected, reference, batch)
        wanted.append(change(expected, reference, step))
    model, found = make_model(), []
    optimizer = make_optimizer(model)

    def after_step(event=None):
        found.append(change(model, optimizer, trainer.global_step))

    callbacks = [after_step] if loop == "fit" else []
    with trainer_of(model, optimizer, callbacks=callbacks, **options) as trainer:
        if loop == "fit":
            assert trainer.fit(iter(BATCHES)).steps == len(BATCHES)
        for batch in BATCHES if loop == "step" else ():
            trainer.step(batch)
            after_step()
    torch.testing.assert_close(found, wanted, rtol=0, atol=1e-8)
    assert_same_weights(model, expected)


def write_weights(model, optimizer, step):
    seen = model(BATCHES[0][0]).detach()
    model[0].weight.data.clamp_(-0.3, 0.3)
    if step == 2:
        model[2].weight.data = model[2].weight.data * 0.5
    if step == 4:
        model.load_state_dict({name: value.flip(0) for name, value in model.state_dict().items()})
    return seen


def write_optimizer(model, optimizer, step):
    seen = {key: value.clone() for key, value in optimizer.state[model[2].weight].items()}
    optimizer.param_groups[0]["lr"] = 0.1 / step
    if step == 1:
        optimizer.state[model[2].weight]["exp_avg"].mul_(3)
    if step == 2:
        optimizer.state.clear()
    if step == 4:
        saved = optimizer.state_dict()
        saved["state"] = {i: {key: 2 * t for key, t in own.items()} for i, own in saved["state"].items()}
        optimizer.load_state_dict(saved)
    return seen


def add_step_hook(model, optimizer, step):
    if step == 2:
        optimizer.register_step_post_hook(lambda *_: model[0].weight.data.clamp_(-0.2, 0.2))
    if step == 4:
        optimizer.param_groups[0]["maximize"] = True


def freeze_and_unfreeze(model, optimizer, step):
    model[0].requires_grad_(step not in (2, 3))
    if step == 3:
        model[0].weight.data.mul_(0.5)


def change_forward(model, optimizer, step):
    if step == 2:
        model[1].register_forward_hook(lambda module, inputs, output: 2 * output)
    if step == 4:
        model[3] = nn.Sigmoid()


CHANGES = [write_weights, write_optimizer, add_step_hook, freeze_and_unfreeze, change_forward]


class SignSGD(SGD):
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            parameter.grad.sign_()
        return super().step(closure)


def hooked(model):
    def clip(*_):
        nn.utils.clip_grad_value_(model.parameters(), 0.01)

    optimizer = adam(model)
    optimizer.register_step_pre_hook(clip)
    return optimizer


OPTIMIZERS = {
    "adadelta": lambda model: torch.optim.Adadelta(model.parameters()),
    "subclass": lambda model: SignSGD(model.parameters(), lr=0.01, momentum=0.5),
    "hook": hooked,
    "amsgrad": lambda model: Adam(model.parameters(), lr=0.01, amsgrad=True),
    "lbfgs": lambda model: torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=2),
    "two-classes": lambda model: [sgd(model[:2]), AdamW(model[2:].parameters())],
}


def assert_optimizer_resumes(make_optimizer, **options):
    expected = mlp()
    reference = make_optimizer(expected)
    for batch in BATCHES:
        eager_step(expected, reference, batch)
    for steps in (3, None):
        model, train = mlp(), {"max_steps": steps}
        with trainer_of(
            model, make_optimizer(model), run_dir="run", resume="auto", train=train, **options
        ) as trainer:
            assert trainer.fit(BATCHES).steps == 3
    assert_same_weights(model, expected)


def assert_callbacks_use_the_trainer(**options):
    model, expected, seen = mlp(), mlp(), []
    reference = sgd(expected)
    x, y = BATCHES[0]

    def on_step(event):
        eager_step(expected, reference, BATCHES[event.step - 1])
        look(event)
        if event.step == 4:
            trainer.stop()

    def look(event):
        torch.testing.assert_close(trainer.state_dict(), expected.state_dict())
        torch.testing.assert_close(trainer.predict(x), expected(x).detach())
        result = trainer.evaluate([(x, y)], metrics={"again": F.cross_entropy})
        torch.testing.assert_close(
            [result["loss"], result["again"]], [F.cross_entropy(expected(x), y).item()] * 2
        )
        trainer.save_checkpoint()
        seen.append((trainer.global_step, trainer.epoch))

    with trainer_of(model, callbacks=[callback(on_step=on_step, on_epoch=look)], **options) as trainer:
        assert trainer.fit(BATCHES, BATCHES, epochs=3).steps == 4
        assert trainer.fit(BATCHES, BATCHES).steps == 2
    assert seen == [*((step, 0) for step in range(1, 7)), (6, 1)]
    assert_same_weights(model, expected)


def assert_failures_lose_nothing(**options):
    model, expected = mlp(), mlp()
    reference, optimizer = adam(expected), adam(model)
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(each, 0.5) for each in (reference, optimizer)]
    for batch in BATCHES:
        eager_step(expected, reference, batch)
        schedulers[0].step()
    bad = (BATCHES[0][0], BATCHES[0][1] + 3)
    rest = iter([*BATCHES[1:3], bad, *BATCHES[3:]])
    with trainer_of(model, optimizer, lr_scheduler=schedulers[1], **options) as trainer:
        trainer.step(BATCHES[0])
        trainer.evaluate(BATCHES)
        for call, argument in [(trainer.step, bad), (trainer.evaluate, [bad]), (trainer.fit, rest)]:
            with pytest.raises(millrace.Error):
                call(argument)
        assert trainer.global_step == 3
        trainer.fit(rest)
    assert_same_weights(model, expected)
