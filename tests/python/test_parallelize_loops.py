"""Ordinary training loops follow the same script without `parallelize`."""

import pytest
import torch
from architectures import ARCHITECTURES
from parallelizing import (
    LAYOUTS,
    REPLICAS,
    STAGES,
    Net,
    assert_ran_on,
    assert_same_script,
    descend,
    mlp,
    randn,
)
from torch import nn
from torch.nn import functional as F
from torch.optim import swa_utils
from training import FULL

STEPS = 20


def adadelta_with_a_scheduler(wrap):
    layers = nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(36, 5), nn.LogSoftmax(1)
    model = nn.Sequential(*layers).double()
    optimizer = torch.optim.Adadelta(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
    model = wrap(model)
    data = torch.utils.data.TensorDataset(randn(33, 1, 8, 8), torch.randint(5, (33,)))
    for _ in range(4):
        model.train()
        for images, target in torch.utils.data.DataLoader(data, 8, shuffle=True):
            optimizer.zero_grad()
            loss = F.nll_loss(model(images), target)
            loss.backward()
            optimizer.step()
            yield loss
        scheduler.step()
        with torch.no_grad():
            yield model.eval()(data.tensors[0][:20])


def gan(wrap):
    generator = wrap(mlp(outputs=5))
    critic = wrap(mlp(nn.utils.spectral_norm(nn.Linear(6, 6).double()), inputs=5, outputs=1))
    of_generator, of_critic = (torch.optim.Adam(model.parameters(), 0.01) for model in (generator, critic))
    for step in range(STEPS):
        fake = generator(randn(8, 4))
        of_critic.zero_grad()
        (F.softplus(-critic(randn(8, 5))) + F.softplus(critic(fake.detach()))).mean().backward()
        of_critic.step()
        critic.requires_grad_(step % 2 == 0)
        of_generator.zero_grad()
        loss = F.softplus(-critic(fake)).mean()
        critic.requires_grad_(True)
        loss.backward()
        of_generator.step()
        yield loss


class WordModel(nn.Module):
    """Time-major, with a flattened output and tied weights."""

    def __init__(self):
        super().__init__()
        self.encoder, self.rnn, self.decoder = nn.Embedding(11, 6), nn.LSTM(6, 6, 2), nn.Linear(6, 11)
        self.decoder.weight = self.encoder.weight

    def forward(self, tokens, state):
        output, state = self.rnn(self.encoder(tokens), state)
        return F.log_softmax(self.decoder(output).view(-1, 11), 1), state


def recurrent_state_as_an_argument(wrap):
    model, state = wrap(WordModel().double()), (randn(2, 4, 6), randn(2, 4, 6))
    for step in range(STEPS):
        tokens = torch.randint(11, (8 - step % 3, 4))
        output, state = model(tokens[:-1], tuple(part.detach() for part in state))
        yield descend(model, F.nll_loss(output, tokens[1:].flatten()))


def recurrent_state_in_an_attribute(wrap):
    def forward(self, x):
        output, self.state = self.rnn(self.a(x), self.state)
        return self.b(output)

    model = wrap(Net(forward, rnn=nn.GRU(6, 6, batch_first=True), state=None))
    for _ in range(STEPS):
        yield descend(model, sum(model(randn(8, 5, 4)).square().mean() for _ in range(2)))
        model.state = model.state.detach()


def accumulation_with_clipping_and_an_average(wrap):
    model = wrap(Net(lambda self, x, y: F.cross_entropy(self.b(self.a(x).relu()), y, ignore_index=0)))
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)
    for step in range(STEPS):
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        for size in (8, 7, 3):
            loss = model(randn(size, 4), torch.arange(size) % 3)
            loss /= 3
            loss.backward()
        yield nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        average.update_parameters(model)
    yield from average.parameters()


def contrastive_loss_over_two_calls(wrap):
    model = wrap(mlp())
    for _ in range(STEPS):
        x = randn(8, 4)
        left, right = (F.normalize(model(x + 0.1 * randn(8, 4))) for _ in range(2))
        yield descend(model, F.cross_entropy(left @ right.T / 0.2, torch.arange(8)))


def momentum_teacher(wrap):
    student, teacher = wrap(mlp()), wrap(mlp().requires_grad_(False))
    for _ in range(STEPS):
        x = randn(8, 4)
        yield descend(student, F.mse_loss(student(x), teacher(x)))
        for ours, theirs in zip(teacher.parameters(), student.parameters(), strict=True):
            ours.data = 0.9 * ours.data + 0.1 * theirs.data


LOOPS = [
    adadelta_with_a_scheduler,
    gan,
    recurrent_state_as_an_argument,
    recurrent_state_in_an_attribute,
    accumulation_with_clipping_and_an_average,
    contrastive_loss_over_two_calls,
    momentum_teacher,
]
CASES = [
    (loop, name) for i, loop in enumerate(LOOPS) for k, name in enumerate(LAYOUTS) if FULL or (i + k) % 3 == 2
]


@pytest.mark.parametrize(("loop", "layout"), CASES)
def test_loop(loop, layout):
    for explanation in assert_same_script(loop, LAYOUTS[layout]):
        assert_ran_on(explanation, LAYOUTS[layout])


SCHEDULES = [
    {"stages": 2, "replicas": [2, 1], "microbatches": 2, "recompute": "stage"},
    {"workers": 2, "schedule": "zb-v", "microbatches": 4, "recompute": "layer"},
    {"workers": 2, "schedule": "1f1b-interleaved", "microbatches": 4},
    {"workers": 2, "schedule": "chimera", "microbatches": 2},
    {"stages": 2, "schedule": "zb-h1", "microbatch_size": 2},
]


@pytest.mark.parametrize("parallel", SCHEDULES if FULL else SCHEDULES[:2], ids=str)
def test_schedules_with_the_models_loss_and_the_scripts(parallel):
    def forward(self, x):
        output = self.b(self.middle(self.a(x).tanh())) + x[:, :3]
        return output.square().mean(), output

    def script(wrap):
        model = wrap(Net(forward, middle=mlp(inputs=6, outputs=6)))
        for step, size in enumerate((8, 3, 8, 3, 8)):
            x = randn(size, 4).requires_grad_()
            yield descend(model, model(x)[step > 1].sin().sum())
            yield x.grad

    assert assert_same_script(script, parallel)[0].stages >= 2


@pytest.mark.parametrize("name", ARCHITECTURES if FULL else ["gpt2"])
def test_architecture(name):
    def script(wrap):
        case = ARCHITECTURES[name]()
        model = wrap(case.model.double())
        for seed, size in enumerate([(4, 9), (3, 6)]):
            batch = case.batch(*size, seed)
            if case.loss is None:
                output = model(**batch)
                yield descend(model, output.loss)
                yield output.logits
            else:
                inputs = batch[0].double() if batch[0].is_floating_point() else batch[0]
                yield descend(model, case.loss(model(inputs), batch[1]))

    parallel = STAGES if len(name) % 2 == 0 else REPLICAS
    # Transformers computes losses and some normalizations in float32.
    assert_ran_on(assert_same_script(script, parallel, tolerance=1e-5)[0], parallel)
