"""What a script sees of its model during training, and what it may change."""

import copy
import gc
import os
import pickle
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from trainer_scripts import (
    BATCHES,
    CHANGES,
    REPLICAS,
    STAGES,
    add_step_hook,
    assert_callbacks_use_the_trainer,
    assert_failures_lose_nothing,
    assert_script_matches,
    callback,
    eager_step,
    freeze_and_unfreeze,
    trainer_of,
    write_weights,
)
from training import FULL, assert_same_weights, combinations, flat, mlp, sgd, train_eagerly

import millrace


def trained(batches):
    model = mlp()
    train_eagerly(model, sgd(model), F.cross_entropy, batches)
    return model


def with_batch_norm():
    model = mlp()
    model.insert(2, nn.BatchNorm1d(8).double())
    return model


@pytest.mark.parametrize(("loop", "options"), [("step", STAGES), ("fit", REPLICAS)], ids=["step", "fit"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_between_steps_takes_effect(change, loop, options):
    if list(CHANGES).index(change) % 2 == (loop == "fit") and os.environ.get("MILLRACE_FULL") != "1":
        pytest.skip("runs with --full")
    assert_script_matches(change, loop, **options)


def test_changes_reach_other_processes():
    def change(*arguments):
        return [each(*arguments) for each in (write_weights, freeze_and_unfreeze, add_step_hook)]

    assert_script_matches(change, "fit", **STAGES, processes=2)


@pytest.mark.parametrize("live", [False, True])
def test_modes_groups_and_momentum_may_change(live):
    def change(model, optimizer, step):
        model[2].train(step < 3)
        optimizer.param_groups[0].update(momentum=0.9, nesterov=step >= 5)
        if step == 3:
            optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.3})

    with pytest.warns(UserWarning, match="the mode of model.2 changed"):
        assert_script_matches(
            change,
            "fit",
            with_batch_norm,
            lambda model: torch.optim.SGD(model[1:].parameters(), 0.1),
            live=live,
        )


@pytest.mark.parametrize("kind", ["on_step", "on_checkpoint", "on_eval", "on_epoch"])
def test_a_change_at_the_end_of_an_epoch_loses_no_event(kind):
    model, expected, events = mlp(), mlp(), []
    train_eagerly(expected, optimizer := sgd(expected), F.cross_entropy, BATCHES)
    expected[0].requires_grad_(False)
    train_eagerly(expected, optimizer, F.cross_entropy, BATCHES)
    freeze = callback(**{kind: lambda event: model[0].requires_grad_(event.step < 6)})
    record = callback(on_eval=events.append, on_epoch=events.append, on_done=events.append)
    with trainer_of(model, callbacks=[freeze, record]) as trainer:
        trainer.fit(BATCHES, BATCHES, epochs=2)
    assert [event.get("epoch") for event in events] == [1, 1, 2, 2, None] and events[-1].steps == 12
    assert_same_weights(model, expected)


def test_a_checkpoint_keeps_layers_that_were_frozen_during_the_run():
    model, resumed = with_batch_norm(), with_batch_norm()
    with trainer_of(model, run_dir="run") as trainer:
        trainer.step(BATCHES[0])
        model[:3].requires_grad_(False).eval()
        trainer.step(BATCHES[1])
    with trainer_of(resumed, resume="run") as trainer:
        trainer.plan(BATCHES[0])
        torch.testing.assert_close(trainer.predict(BATCHES[0][0]), model(BATCHES[0][0]).detach())
    assert_same_weights(resumed, model, 0)


@pytest.mark.parametrize("live", [False, True])
def test_a_finished_run_gives_a_restarted_script_its_edited_weights(live):
    model, restarted = mlp(), mlp()
    halve = callback(on_epoch=lambda event: model[0].weight.data.mul_(0.5))
    with trainer_of(model, callbacks=[halve]) as trainer:
        trainer.fit(BATCHES)
    trainer_of(restarted, live=live, resume=trainer.run_dir).close()
    assert_same_weights(restarted, model, 0)


def test_a_restarted_script_repeats_its_stops_freezes_and_edits():
    def run(calls, **options):
        model, callbacks = mlp(), [lambda event: event.step == 8 and trainer.stop()]
        with trainer_of(model, callbacks=callbacks, **options) as trainer:
            for call in range(calls):
                model[0].requires_grad_(call == 0)
                model[2].weight.data.mul_(0.5)
                trainer.fit(BATCHES, epochs=1 if call else 5)
        return model

    run(3, run_dir="run")
    assert_same_weights(run(4, resume="run"), run(4))


def test_a_state_dict_from_before_the_first_batch_stays_current():
    held = (model := mlp()).state_dict()
    with trainer_of(model) as trainer:
        trainer.fit(BATCHES)
        torch.testing.assert_close(held, trained(BATCHES).state_dict())


def test_frozen_weights_may_move_to_other_memory():
    def make():
        return mlp().append(nn.Linear(3, 2000).double().requires_grad_(False))

    def change(model, optimizer, step):
        weight = model[5].weight
        if step == 1:
            optimizer.kept, weight.data = weight.data, weight.data * 2
        if step == 4:
            weight.data = optimizer.kept
        weight.data.mul_(0.9)

    assert_script_matches(change, "step", make)


def test_swapping_in_averaged_weights_keeps_the_trained_ones():
    model, other, x = mlp(), trained(BATCHES), BATCHES[0][0]
    with trainer_of(model, **STAGES) as trainer:
        trainer.step(BATCHES[0])
        kept = [parameter.data for parameter in model.parameters()]
        for parameter, average in zip(model.parameters(), other.parameters(), strict=True):
            parameter.data = average.data
        torch.testing.assert_close(trainer.predict(x), other(x).detach())
        for parameter, value in zip(model.parameters(), kept, strict=True):
            parameter.data = value
        assert trainer.verify(BATCHES[1])
        trainer.step(BATCHES[1])
        assert_same_weights(model, trained(BATCHES[:2]))


def test_a_gradient_hook_is_rejected_by_name_and_nothing_is_lost():
    model = mlp()
    with trainer_of(model, train={"fallback": "error"}) as trainer:
        trainer.step(BATCHES[0])
        with (
            model[2].bias.register_hook(torch.neg),
            pytest.raises(millrace.Error, match=r"hooks of model\.2"),
        ):
            trainer.step(BATCHES[1])
        trainer.step(BATCHES[1])
    assert_same_weights(model, trained(BATCHES[:2]))


def test_surprising_modes_are_reported():
    model = with_batch_norm()
    with trainer_of(nn.Sequential(model.eval())) as trainer, pytest.warns(match=r"model\.0\.2 is in eval"):
        trainer.plan(BATCHES[0])
    with trainer_of(model.train()) as trainer:
        trainer.step(BATCHES[0])
        model.eval()
        with pytest.warns(match="goes on in training mode"):
            trainer.step(BATCHES[0])


def test_batch_norm_sees_the_whole_batch_unless_a_layout_divides_it():
    assert_script_matches(lambda *_: None, "step", with_batch_norm, sgd, parallel=None)
    layout = {"stages": 2, "microbatches": 2}
    with (
        trainer_of(with_batch_norm(), parallel=layout) as trainer,
        pytest.warns(match="statistics of each part"),
    ):
        trainer.plan(BATCHES[0])


def through_a_file(value):
    torch.save(value, "saved.pt")
    return torch.load("saved.pt", weights_only=False)


READS = {
    "call": lambda model, optimizer: model(BATCHES[0][0]).detach(),
    "compiled call": lambda model, optimizer: torch.compile(model, backend="eager")(BATCHES[0][0]).detach(),
    "state dict": lambda model, optimizer: through_a_file(model.state_dict()),
    "pickle": lambda model, optimizer: through_a_file(model).state_dict(),
    "copy": lambda model, optimizer: copy.deepcopy(model).state_dict(),
    "buffer": lambda model, optimizer: through_a_file(model[2].running_mean),
    "list of tensors": lambda model, optimizer: torch.cat([model[0].bias, model[2].bias]).detach(),
    "new parameter": lambda model, optimizer: nn.Parameter(model[0].weight).detach().clone(),
    "numpy": lambda model, optimizer: model[2].running_var.numpy().copy(),
    "optimizer": lambda model, optimizer: through_a_file(optimizer.state_dict())["state"],
    "copied optimizer": lambda model, optimizer: copy.deepcopy(optimizer).state_dict()["state"],
}


@pytest.mark.parametrize(("read", "loop"), combinations(FULL, READS, ["step", "fit"]))
def test_any_first_use_after_a_step_sees_its_result(read, loop):
    assert_script_matches(lambda *pair_and_step: READS[read](*pair_and_step[:2]), loop, with_batch_norm, sgd)


def test_a_pickled_model_does_not_need_millrace():
    with trainer_of(model := with_batch_norm()) as trainer:
        trainer.fit(BATCHES)
        assert b"millrace" not in pickle.dumps(model)
        trainer.fit(BATCHES)
    assert {type(each) for each in model.state_dict(keep_vars=True).values()} == {nn.Parameter, torch.Tensor}


def test_a_model_that_is_not_used_gets_no_copies(monkeypatch):
    model = mlp()
    with trainer_of(model, callbacks=[lambda event: model[0].weight.shape]) as trainer:
        monkeypatch.setattr("millrace._training.state.live_weights.LiveWeights.receive", None)
        trainer.fit(BATCHES, BATCHES)
        trainer.step(BATCHES[0])
        monkeypatch.undo()


def test_a_read_that_does_not_fit_in_memory_raises_and_loses_nothing(monkeypatch):
    model, parallel = mlp(), {"replicas": 2, "shard": "zero-3", "microbatches": 1}
    with trainer_of(model, parallel=parallel) as trainer:
        trainer.fit(BATCHES)
        with monkeypatch.context() as patch:
            patch.setattr("millrace._native.free_memory_bytes", lambda: 0.0)
            for read in (model.state_dict, trainer.gather):
                with pytest.raises(millrace.Error, match="export_weights"):
                    read()
        assert_same_weights(model, trained(BATCHES))


@pytest.mark.parametrize(
    "parallel", [{"stages": 2, "schedule": "pipedream"}, REPLICAS["parallel"] | {"rule": "local-sgd"}]
)
def test_a_read_that_would_change_the_training_raises(parallel):
    def read(event):
        with pytest.raises(millrace.Error, match="on_epoch"):
            flat(model)

    results = []
    for on_step in (read, lambda event: None):
        with trainer_of(model := mlp(), parallel=parallel, callbacks=[on_step]) as trainer:
            trainer.fit(BATCHES)
            results.append(flat(model))
    assert torch.equal(*results)


def test_data_that_uses_the_model_raises():
    def labelled_by_the_model():
        for inputs, _ in BATCHES:
            yield inputs, model(inputs).argmax(1)

    with trainer_of(model := mlp()) as trainer, pytest.raises(millrace.Error, match=r"model\.0\.\w+ here"):
        trainer.fit(labelled_by_the_model())


def test_two_open_trainers_see_each_others_weights():
    def train(make_step):
        model = mlp()
        steps = [make_step(model, sgd(part)) for part in (model[:2], model[2:])]
        for batch in BATCHES:
            for step in steps:
                step(batch)
        return model

    found = train(lambda model, optimizer: trainer_of(model, optimizer).step)
    assert_same_weights(found, train(lambda model, optimizer: partial(eager_step, model, optimizer)))


def test_a_stale_model_that_an_earlier_release_pickled_has_hooks_without_effect():
    hook = pickle.loads(b"cmillrace._training.private_state\n_Hook\n)R.")
    model = torch.nn.Identity()
    model.register_forward_pre_hook(hook)
    assert model(3) == 3


@pytest.mark.parametrize("parallel", [{"workers": 1}, {"replicas": 2, "shard": "zero-1", "microbatches": 1}])
def test_edits_after_the_last_step_stay_and_are_saved(parallel):
    model, expected = mlp(), trained(BATCHES)
    with trainer_of(model, parallel=parallel, run_dir="run") as trainer:
        trainer.fit(BATCHES)
        for each in (model, expected):
            each[0].bias.data.zero_()
    trainer_of(resumed := mlp(), resume="run").close()
    assert_same_weights(model, expected)
    assert_same_weights(resumed, expected)


def test_edits_of_a_resumed_model_count_before_its_first_batch():
    with trainer_of(mlp(), run_dir="run") as trainer:
        trainer.step(BATCHES[0])
    model, expected = mlp(), trained(BATCHES[:1])
    with trainer_of(model, resume="run") as trainer:
        assert_same_weights(model, expected)
        for each in (model, expected):
            each[0].weight.data.mul_(0.5)
        loss = F.cross_entropy(expected(BATCHES[1][0]), BATCHES[1][1]).item()
        assert trainer.step(BATCHES[1]) == pytest.approx(loss)


@pytest.mark.parametrize("options", [{}, {"live": True}, {"run_dir": "run", "resume": "auto"}])
def test_a_new_trainer_continues_from_one_that_is_still_open(options):
    model, expected = mlp(), mlp()
    optimizer = sgd(model)
    train_eagerly(expected, sgd(expected), F.cross_entropy, BATCHES)
    earlier = trainer_of(model, optimizer, **options)
    for batch in BATCHES[:2]:
        earlier.step(batch)
    with trainer_of(model, optimizer, **options) as trainer:
        for batch in BATCHES[2:]:
            trainer.step(batch)
    earlier.close()
    assert_same_weights(model, expected)


@pytest.mark.parametrize("make_optimizer", [sgd, lambda model: torch.optim.Adam(model.parameters(), 0.01)])
def test_clearing_the_optimizers_state_takes_effect(make_optimizer):
    def clear(model, optimizer, step):
        if step == 2:
            optimizer.state.clear()
        if step == 4:
            del optimizer.state[model[2].weight]

    assert_script_matches(clear, "step", make_optimizer=make_optimizer)


def test_a_removed_layer_has_its_trained_weights():
    model = mlp()
    with trainer_of(model) as trainer:
        trainer.step(BATCHES[0])
        head = model.pop(4)
    assert_same_weights(head, trained(BATCHES[:1])[4])


@pytest.mark.filterwarnings("ignore:.*converted again")
def test_views_of_a_live_model_follow_the_workers_to_new_memory():
    model = mlp()
    with trainer_of(model) as trainer:
        trainer.step(BATCHES[0])
        trainer.evaluate(BATCHES)
        views, row = model.state_dict(), model[2].weight.detach()[1]
        assert trainer.verify(BATCHES[1])
        trainer.step(BATCHES[1])
        model[1].register_forward_hook(lambda module, inputs, output: output + 0)
        trainer.fit(BATCHES[2:])
        torch.testing.assert_close(views, trained(BATCHES).state_dict())
        assert torch.equal(row, model[2].weight[1])
        row.zero_()
        assert not trainer.state_dict()["2.weight"][1].any()
        del views, row
        gc.collect()
        trainer.step(BATCHES[0])
        assert trainer._run.link._weights.old  # nothing is copied for a script without views


def test_a_dropped_trainer_writes_its_weights_back():
    model = mlp()
    trainer_of(model).fit(BATCHES)
    gc.collect()
    assert_same_weights(model, trained(BATCHES))


@pytest.mark.parametrize("live", [False, True])
def test_callbacks_use_the_trainer(live):
    assert_callbacks_use_the_trainer(live=live, **STAGES)


def test_failures_lose_nothing():
    assert_failures_lose_nothing(**STAGES)


def test_what_a_callback_cannot_do_raises_at_once():
    def on_step(event):
        for call in (lambda: trainer.step(BATCHES[0]), lambda: trainer.fit(BATCHES), trainer.close):
            with pytest.raises(millrace.Error, match="from a callback"):
                call()
        with ThreadPoolExecutor() as pool, pytest.raises(millrace.Error, match="another thread"):
            pool.submit(trainer.state_dict).result(60)

    with trainer_of(mlp(), callbacks=[on_step]) as trainer:
        assert trainer.fit(BATCHES).steps == len(BATCHES)


def test_one_ctrl_c_ends_a_callback_that_hangs(monkeypatch):
    def hang(event):
        signal.raise_signal(signal.SIGINT)
        waits.append(threading.Event().wait(60))

    monkeypatch.setattr("millrace._reports.events._HANG_S", 0.01)
    model, waits = mlp(), []
    with pytest.raises(KeyboardInterrupt), trainer_of(model, callbacks=[hang]) as trainer:
        trainer.fit(BATCHES)
    assert not waits
    assert_same_weights(model, trained(BATCHES[:1]))


@pytest.mark.parametrize(
    "parallel",
    [{"stages": 2, "schedule": "pipedream"}, {"replicas": 2, "shard": "zero-3", "microbatches": 1}],
)
def test_a_read_changes_no_result_where_weights_are_copied(parallel):
    def run(reads):
        model, seen = mlp(), []
        callbacks = [callback(on_epoch=lambda event: seen.append(flat(model)))] * reads
        with trainer_of(model, parallel=parallel, callbacks=callbacks) as trainer:
            trainer.fit(BATCHES, epochs=2)
        return seen[-1] if reads else flat(model)

    assert torch.equal(run(True), run(False))
