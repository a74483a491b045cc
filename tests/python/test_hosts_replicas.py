"""Replicas across worker processes give the script's own results, and move few bytes."""

import json
import os
import random
import re
import signal
from types import SimpleNamespace

import pytest
import torch
from hosting import (
    LanguageModel,
    Traffic,
    cluster_of,
    remote_devices,
    socket_bytes,
    tokens,
    train_step,
    with_adapters,
    worker_processes,
)
from parallelizing import Net, assert_same_script
from torch import nn
from training import FULL, combinations

import millrace
from millrace._parallel.routing.attachment import attachment_of
from millrace._parallel.workers import replanner
from millrace._remote import storage
from millrace._remote.fitting import plan_by_profile

FOUR = ["localhost"] * 4


@pytest.fixture(scope="module")
def cluster():
    keeper = millrace.parallelize(nn.Linear(1, 1), hosts=FOUR, verbose=False)
    yield cluster_of(keeper)
    millrace.release(keeper)


pytestmark = pytest.mark.usefixtures("cluster")


def assert_same_on_four(script, parallel, **options):
    return assert_same_script(script, parallel, hosts=FOUR, **options)


def adamw(model):
    return torch.optim.AdamW((each for each in model.parameters() if each.requires_grad), 0.01)


KEYS_AND_LAYOUTS = [
    ({"replicas": 4}, (1, 4)),
    ({"stages": 2, "replicas": 2}, (2, 2)),
    ({"replicas": [3, 1]}, (2, 3)),
    ({"stages": 3, "replicas": 1, "schedule": "zb-h1"}, (3, 1)),
    ({"replicas": 2, "schedule": "1f1b-interleaved"}, (4, 2)),
    ({"plan": "data-parallel"}, (1, 4)),
]


@pytest.mark.parametrize(
    ("case", "owner"), combinations(FULL, KEYS_AND_LAYOUTS, ["script", "workers"]), ids=str
)
def test_the_keys_give_the_layout(case, owner):
    keys, layout = case

    def script(wrap):
        model = wrap(LanguageModel(blocks=4))
        optimizer = adamw(model)
        yield from (train_step(model, optimizer, tokens(samples)) for samples in (12, 12, 7, 2))
        with torch.no_grad():
            yield from model.eval()(tokens(5))

    train = {"trained_weights": owner, "fallback": "error"}
    (explanation,) = assert_same_on_four(script, keys, train=train)
    assert (explanation.stages, explanation.replicas) == layout


def random_plan(generator, layers):
    """Stages of equal copies on any groups of ranks, or a straight pipeline with any replicas."""
    ranks = generator.sample(range(4), generator.randint(1, 4))
    if generator.random() < 0.6:
        copies = generator.choice([count for count in (1, 2, 3, 4) if len(ranks) % count == 0])
        groups = [ranks[start : start + copies] for start in range(0, len(ranks), copies)]
        groups += groups[:1] if len(groups) > 1 and generator.random() < 0.5 else []
        schedule = generator.choice(
            ["1f1b-placed", "gpipe-placed", "1f1b-split-placed", "gpipe-split-placed"]
        )
    else:
        cut = generator.randint(1, len(ranks))
        groups, schedule = list(filter(None, (ranks[:cut], ranks[cut:]))), "1f1b"
    cuts = [0, *sorted(generator.sample(range(1, len(layers)), len(groups) - 1)), len(layers)]
    microbatches = generator.randint(1, 3)
    return {
        "artifact": "plan",
        "version": 1,
        "workers": 4,
        "idle_ranks": sorted(set(range(4)) - set(ranks)),
        "schedule": schedule,
        "microbatches": microbatches,
        "recompute": generator.choice(["none", "layer"]),
        "stages": [
            {"layers": layers[a:b], "ranks": own} for own, a, b in zip(groups, cuts, cuts[1:], strict=False)
        ],
        "microbatch_sizes": [generator.randint(1, 3) for _ in range(microbatches * max(map(len, groups)))],
        "weight_owners": [generator.randrange(4) for _ in layers],
    } | generator.choice([{}, {"sliced_bytes": 256, "slice_shares": generator.sample(range(4), 4)}])


def saved_plan(model, path):
    model(tokens())[0].backward()
    plan = json.loads(millrace.explain(model).save_plan(path).read_text())
    millrace.release(model)
    return plan


@pytest.fixture(scope="module")
def layers(cluster, tmp_path_factory):
    plan = saved_plan(
        millrace.parallelize(LanguageModel(blocks=3), hosts=FOUR), tmp_path_factory.mktemp("p") / "p.json"
    )
    return [layer for stage in plan["stages"] for layer in stage["layers"]]


def write_weight(generator, weight):
    way = generator.choice(["no_grad", "data", "assign"])
    if way == "assign":
        weight.data = weight.data * 0.9
    elif way == "data":
        weight.data.mul_(0.9)
    else:
        with torch.no_grad():
            weight.add_(0.01)


@pytest.mark.parametrize("seed", range(8) if FULL else [1, 2])
def test_random_plans_with_reads_and_writes_between_overlapping_calls(seed, layers, tmp_path):
    plan = random_plan(random.Random(seed), layers)
    (tmp_path / "plan.json").write_text(json.dumps(plan))

    def script(wrap):
        generator, model = random.Random(seed), LanguageModel(blocks=3)
        for each in model.blocks[:2].parameters() if seed % 2 else ():
            each.requires_grad_(False)
        weights, optimizer = list(wrap(model).parameters()), adamw(model)
        for step in range(5):
            for _ in range(4):
                loss, logits = model(tokens(generator.choice([5, 8])))
                (logits.sin().mean() if seed % 4 > 1 else loss / 4).backward()
                yield loss
                weight, action = generator.choice(weights), generator.randrange(9) if step > 1 else None
                if action == 0:
                    write_weight(generator, weight)
                elif action == 1:
                    yield from (weight, weight.grad)
                elif action == 2 and weight.grad is not None:
                    weight.grad.mul_(0.5)
                elif action == 3:
                    weight.grad = None
                elif action == 4:
                    with torch.no_grad():
                        yield model(tokens(3))[0]
            if step % 2:
                yield nn.utils.clip_grad_norm_(weights, 0.5)
            optimizer.step()
            optimizer.zero_grad()

    (explanation,) = assert_same_on_four(script, {"plan": str(tmp_path / "plan.json")})
    assert explanation.stages == len(plan["stages"]) and explanation.native_share == 1


def test_a_saved_plan_repeats_the_bits(tmp_path):
    results, keys = [], {"stages": 2, "replicas": 2}
    for _ in range(2):
        torch.manual_seed(0)
        model = millrace.parallelize(LanguageModel(blocks=3).float(), hosts=FOUR, parallel=keys)
        optimizer = adamw(model)
        losses = [train_step(model, optimizer, tokens(7)).item() for _ in range(3)]
        keys = {"plan": str(millrace.explain(model).save_plan(tmp_path / "plan.json"))}
        millrace.release(model)
        results.append((losses, [each.tolist() for each in model.parameters()]))
    assert results[0] == results[1]


@pytest.mark.parametrize(("owner", "calls"), combinations(FULL, ["script", "workers"], [1, 2]))
def test_a_large_weight_goes_around_a_ring(owner, calls, tmp_path):
    (cluster_file := tmp_path / "cluster.toml").write_text(
        "[[level]]\nsize = 4\nbandwidth_bytes_per_s = 1e6\n"
    )

    def script(wrap):
        layers = nn.Linear(4, 32), nn.Linear(32, 256), nn.Linear(256, 512), nn.Linear(512, 2)
        model = wrap(nn.Sequential(*(each for layer in layers for each in (layer, nn.Tanh()))).double())
        optimizer = adamw(model)
        for samples in (8, 8, 2, 8):  # two samples leave replicas without a term
            for _ in range(calls):
                (loss := model(torch.randn(samples, 4, dtype=torch.float64)).square().mean()).backward()
            yield from (loss, *(each.grad.clone() for each in model.parameters()))
            optimizer.step()
            optimizer.zero_grad()

    assert_same_on_four(
        script, {"replicas": 4, "cluster": str(cluster_file)}, train={"trained_weights": owner}
    )


@pytest.mark.parametrize("owner", ["script", "workers"])
def test_copies_equal_their_owner_and_only_changed_weights_are_sent(owner):
    model = LanguageModel(blocks=4, width=128)  # enough for the script to need relays
    millrace.parallelize(model, hosts=FOUR, parallel={"replicas": 4}, train={"trained_weights": owner})
    assert bool(remote_devices(model.parameters())) == (owner == "workers")
    optimizer, size = adamw(model), sum(each.nbytes for each in model.parameters())
    train_step(model, optimizer)
    before = socket_bytes()
    train_step(model, optimizer)
    # With relays, the script sends the weights once and receives one sum. An all-reduce would move 3 sizes.
    assert size < socket_bytes() - before < (2.2 if owner == "script" else 3.3) * size
    with torch.no_grad():
        model(tokens())
        before = socket_bytes()
        model(tokens())
    assert socket_bytes() - before < size / 10
    weights = {id(each): each for each in model.parameters()}
    copies = attachment_of(model).runtime.workers.placement.copies.trained[0].memory
    assert len(copies) == 3 * len(weights)
    for (key, _), copy in copies.items():
        values = copy if torch.is_tensor(copy) else copy.values().view(torch.float64)
        assert values.flatten().tolist() == weights[key].flatten().tolist()
    millrace.release(model)


def test_a_replica_sees_a_write_to_a_frozen_weight_and_gets_no_other_again(cluster, monkeypatch):
    def script(wrap):
        model = wrap(with_adapters(LanguageModel(blocks=2, width=128)))
        optimizer, frozen = adamw(model), model.blocks[1].down.weight
        yield from (train_step(model, optimizer) for _ in range(2))
        assert not remote_devices(model.parameters())
        traffic = Traffic(cluster, monkeypatch)
        frozen.data += 0.5  # as merging an adapter does
        yield train_step(model, optimizer)
        frozen.detach().numpy()[0] = 1
        yield train_step(model, optimizer)
        assert traffic.bytes < 2 * 3 * 1.2 * frozen.nbytes

    assert_same_on_four(script, {"replicas": 4})


@pytest.mark.parametrize(("replicas", "computing"), [(4, 4), ([3, 1], 1)], ids=str)
def test_batch_norm_has_the_statistics_of_the_whole_batch(replicas, computing):
    def script(wrap):
        blocks = [
            nn.Sequential(nn.Conv2d(3, 3, 3, padding=1), nn.BatchNorm2d(3), nn.ReLU()) for _ in range(2)
        ]
        model = wrap(nn.Sequential(*blocks, nn.Flatten(), nn.Linear(3 * 32 * 32, 2)).double())
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        for samples in (9, 9, 5):
            for _ in range(2):
                loss = model(torch.randn(samples, 3, 32, 32, dtype=torch.float64)).square().mean()
                loss.backward()
                yield loss
            optimizer.step()
            optimizer.zero_grad()

    (explanation,) = assert_same_on_four(script, {"replicas": replicas})
    assert explanation.replicas == computing


def test_a_codec_changes_only_the_gradients():
    found = []
    for codec in ("none", "bf16"):
        torch.manual_seed(0)
        model = LanguageModel(blocks=2).float()
        millrace.parallelize(model, hosts=FOUR, parallel={"replicas": 4, "codec": codec})
        (loss := model(tokens())[0]).backward()
        millrace.release(model)
        found.append((loss.item(), model.embedding.weight.grad))
    assert found[0][0] == found[1][0] and not torch.equal(found[0][1], found[1][1])
    assert (found[0][1] - found[1][1]).norm() < 2**-7 * found[0][1].norm()


@pytest.mark.parametrize(
    ("keys", "is_frozen"), [({"replicas": 2}, False), ({"stages": 2, "replicas": 2}, True)]
)
def test_a_model_that_is_only_evaluated_follows_its_layout(keys, is_frozen):
    def script(wrap):
        model = LanguageModel(blocks=3)
        model.head.weight = nn.Parameter(model.head.weight.detach().clone())  # a tied one would be a stage
        wrap(model.requires_grad_(not is_frozen))
        with torch.no_grad():
            for samples in (8, 1, 8):
                yield from model(tokens(samples))
                model.blocks[1].up.weight.mul_(2)

    (ran,) = assert_same_on_four(script, keys)
    assert (ran.stages, ran.replicas) == (keys.get("stages", ran.stages), 2)


@pytest.mark.filterwarnings("ignore:millrace.*in Python")
def test_the_main_part_of_a_sequence_of_modules_stays_replicated():
    def script(wrap):
        trunk = Net(lambda net, x: net.inner(x) if x.sum().item() else x, inner=LanguageModel(blocks=2))
        model = wrap(nn.Sequential(trunk))
        optimizer = adamw(model)
        yield from (train_step(model, optimizer) for _ in range(3))

    (ran,) = assert_same_on_four(script, {"replicas": 2}, train=None)
    assert ran.native_share > 0.9 and ran.replicas == 2


def test_keys_that_no_plan_can_follow_get_a_warning():
    model = millrace.parallelize(LanguageModel(), hosts=FOUR, parallel={"replicas": 5})
    with torch.no_grad(), pytest.warns(match="layout has no effect before it trains"):
        assert model(tokens())[0].isfinite()
    with pytest.warns(match=r"parallel\['replicas'\] has no effect, because .* 4"):
        assert model(tokens())[0].isfinite()
    millrace.release(model)


def test_a_tiny_model_leaves_the_workers_unused_and_the_summary_says_so(capsys):
    model = millrace.parallelize(LanguageModel(), hosts=FOUR, parallel={"plan": "auto"})
    model(tokens())[0].backward()
    text = capsys.readouterr().out
    assert text.count("no layers") == 3 and re.search(r"step +[\d.]+ s predicted; more hosts would not", text)
    assert all(type(each) is nn.Parameter for each in model.parameters())
    millrace.release(model)


def explained_with_links(bytes_per_s, folder, **keys):
    """A call's computing takes about as long as sending the weights at 12 MB/s."""
    cluster_file = folder / "cluster.json"
    cluster_file.write_text(json.dumps({"level": [{"size": 4, "bandwidth_bytes_per_s": bytes_per_s}]}))
    model = nn.Sequential(nn.Linear(1, 512), *(nn.Linear(512, 512) for _ in range(4)), nn.Linear(512, 1))
    parallel = {"plan": "auto", "threads": 1, "cluster": str(cluster_file), **keys}
    millrace.parallelize(model, hosts=FOUR, parallel=parallel)
    model(torch.randn(2048, 1)).sum().backward()
    text = str(millrace.explain(model))
    millrace.release(model)
    return text


@pytest.mark.parametrize(
    ("bytes_per_s", "keys", "is_blamed"),
    [(1e4, {}, True), (1e4, {"workers": 1}, False), (1e11, {}, False)],
    ids=["slow", "one host by choice", "fast"],
)
def test_links_are_blamed_if_they_keep_the_other_hosts_out(bytes_per_s, keys, is_blamed, tmp_path):
    text = explained_with_links(bytes_per_s, tmp_path, **keys)
    rows = re.findall(r"(?m)^(\w+) +the links limit the step, and keep the other hosts out", text)
    assert rows == ["note", "limit"] * is_blamed
    assert (text.count("no layers") == 3) == (bytes_per_s == 1e4)


@pytest.mark.parametrize(("bytes_per_s", "is_offered"), [(1e4, False), (1.8e7, True)])
def test_a_delay_is_offered_if_it_would_let_the_other_hosts_help(
    bytes_per_s, is_offered, tmp_path, monkeypatch
):
    monkeypatch.setattr("millrace._remote.planning.DevicePlanner.may_slice", False)  # that would help too
    text = explained_with_links(bytes_per_s, tmp_path)
    assert text.count("no layers") == 3 and ("pipedream-2bw" in text) == is_offered


def test_a_lost_replica_costs_nothing_but_its_share():
    hosts = FOUR[:3]

    def script(wrap):
        model = wrap(with_adapters(LanguageModel(blocks=2)))
        optimizer = adamw(model)
        for step in range(4):
            for call in range(8):
                if attachment_of(model) and (step, call) == (2, 4):
                    os.kill(max(worker_processes()), signal.SIGKILL)  # of the newest cluster
                (loss := model(tokens())[0]).backward()
                yield loss
            optimizer.step()
            optimizer.zero_grad()

    with pytest.warns(match="lost the worker"):
        assert_same_script(script, {"replicas": 3}, hosts=hosts)


@pytest.mark.parametrize(
    ("has_adapters", "keys"),
    combinations(FULL, [True, False], [{"replicas": 4}, {"stages": 2, "replicas": 2}]),
    ids=str,
)
def test_a_correction_moves_the_weights_and_the_explanation_follows(has_adapters, keys, monkeypatch):
    """A made-up gain turns the pipeline into replicas. No weight passes through the script on its way."""
    changes, fetched, fetch = [keys], [], storage._fetch

    def replicate(self, main):
        if wanted := changes and {**main.keys, "plan": "auto", **changes.pop()}:
            self._change_plan(main, plan_by_profile(self._placement.assignment, main.costs, wanted))

    timed = SimpleNamespace(**vars(replanner._native) | {"uses_fixed_costs": lambda: False})
    monkeypatch.setattr(replanner, "_native", timed)
    monkeypatch.setattr(timed.ReplanPolicy, "wants_search", lambda *_: True)
    monkeypatch.setattr(replanner.Replanner, "_search", replicate)

    def script(wrap):
        model = wrap(with_adapters(LanguageModel()) if has_adapters else LanguageModel())
        optimizer = adamw(model)
        with monkeypatch.context() as patch:
            patch.setattr(storage, "_fetch", lambda each: fetched.extend(each) or fetch(each))
            yield from (train_step(model, optimizer) for _ in range(9))
        assert not any(each.is_weight and each.device.link for each in fetched)

    (explanation,) = assert_same_on_four(script, None)
    assert (explanation.stages, explanation.replicas) == (keys.get("stages", 1), keys["replicas"])
