"""Scenarios of gpu_scripts.py: the trainers and kernels of TRL and Transformers."""

import copy
import sys
from collections import Counter

import torch
from gpu_comparing import QUICK, QUIET, SLOW, WORKER, adapted, assert_costs_no_more, language_model, scenario
from simulated_gpus import GPUS, take_counts
from torch.testing import assert_close

import millrace


class CountedKernel:
    """Stands for one of TRL's Triton kernels, with its plain form."""

    def __init__(self, plain):
        self.plain, self.launches = plain, 0

    def __getitem__(self, grid):
        def launch(tile, *args, enable_fp_fusion, **options):
            assert tile.is_cuda and grid[0] == len(tile) and tile.stride(1) == 1
            self.launches += 1
            self.plain(tile, *args, **options)

        return launch


def under_trl(sizes=None, **options):
    """Returns the last step's counts with and without the line, and the explanation."""
    import datasets
    import transformers
    import trl
    from autocasting import sentences, tokenizer

    class Counting(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            steps.append(take_counts() + Counter(launches=sum(each.launches for each in kernels)))
            for each in kernels:
                each.launches = 0

    def fine_tune(model):
        settings = {"max_steps": 3, "learning_rate": 1e-2, "adam_epsilon": 1e-3, "logging_steps": 1}
        arguments = trl.SFTConfig("out", **settings, report_to=[], save_strategy="no", disable_tqdm=True)
        if "hf_device_map" not in vars(model):
            arguments._n_gpu = 1
        trainer = trl.SFTTrainer(
            model, arguments, train_dataset=data, processing_class=tokenizer(), callbacks=[Counting()]
        )
        trainer.train()
        return torch.tensor([each["loss"] for each in trainer.state.log_history if "loss" in each]), steps[-1]

    data = datasets.Dataset.from_dict({"text": sentences()})
    assert trl.SFTTrainer  # imports its kernels
    library, steps = sys.modules["trl.kernels.chunked_logprob"], []
    kernels = CountedKernel(library._forward_tile), CountedKernel(library._backward_tile)
    library._forward_kernel, library._backward_kernel = kernels
    plain = adapted(language_model(num_hidden_layers=3, **sizes or {}))
    model = millrace.parallelize(copy.deepcopy(plain), **QUIET, **options)
    (ours, found), (theirs, expected) = fine_tune(model), fine_tune(plain)
    plan = millrace.explain(model)
    millrace.release(model)
    assert_close(ours, theirs, rtol=2e-3, atol=0)
    assert plan.native_share == 1 and not plan.fallbacks, plan
    assert found["launches"] == 2 * plan.microbatches, found  # nothing is recomputed
    assert found["aten::addmm.dtype_out"], found
    return found, expected, plan


@scenario(QUICK)
def trl_keeps_its_kernels():
    assert_costs_no_more(*under_trl(devices="all"))


@scenario(SLOW)
def trl_skips_rows():
    found, expected, _ = under_trl({"hidden_size": 768, "intermediate_size": 1536}, devices=GPUS[:1])
    assert found["aten::index_select"] and found["operator_calls"] <= expected["operator_calls"], found
    assert found["host_waits"] <= expected["host_waits"] + 1, (found, expected)


@scenario(SLOW)
def trl_in_microbatches():
    assert_costs_no_more(*under_trl(devices="all", parallel={"microbatches": 2}))


@scenario(SLOW)
def trl_on_one_of_two_gpus():
    """TRL refuses DataParallel."""
    assert_costs_no_more(*under_trl(devices=GPUS[:1]))


@scenario(SLOW)
def trl_with_a_worker():
    found, expected, plan = under_trl(**WORKER)
    assert found["host_waits"] <= expected["host_waits"] + 2 * 4 * plan.microbatches, (found, expected)


@scenario(QUICK)
def trainer_does_not_wrap_a_model_on_one_of_two_gpus():
    import transformers

    model = millrace.parallelize(language_model(), devices=GPUS[:1], **QUIET)
    trainer = transformers.Trainer(model, transformers.TrainingArguments("out", report_to=[]))
    assert trainer.args.train_batch_size == trainer.args.per_device_train_batch_size
    millrace.release(model)


@scenario(QUICK)
def hub_kernels_are_suspended():
    language_model().save_pretrained("base")
    model = type(language_model()).from_pretrained("base")
    assert model.use_kernels
    millrace.parallelize(model, devices="all", **QUIET).train()
    assert not model.use_kernels and "hub kernels" in str(millrace.explain(model))
    millrace.release(model)
    assert model.use_kernels
