"""The scripts whose steps are timed."""

import importlib
import itertools
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import transformers
from runner.allocator import check_tcmalloc
from torch import Tensor

from .common import LEARNING_RATE, Report, Setup, await_workers, llama, lora_config, parallelized, tokens
from .pipeline import Pipeline

Backward = Callable[[Tensor], float | None]  # computes a batch's gradients, and returns its loss if it has it

_ENDLESS_STEPS = 200


def _model(setup: Setup) -> Any:
    model = llama(setup["shape"])
    model.config.use_cache = False
    if not setup["is_millrace"]:
        check_tcmalloc()
        for block in model.model.layers if setup["compile"] else ():
            block.compile()
        return model
    return parallelized(model, setup)


def _plain(model: Any) -> Backward:
    def backward(batch: Tensor) -> float:
        outputs = model(input_ids=batch, labels=batch)
        outputs.loss.backward()
        return float(outputs.loss.item())

    return backward


def _sharded(model: Any) -> Backward:
    """Keeps the gathered weights until the backward pass, which saves a third of FSDP2's traffic."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh, backward = init_device_mesh("cpu", (dist.get_world_size(),)), _plain(model)
    for unit in (*model.model.layers, model):
        fully_shard(unit, mesh=mesh, reshard_after_forward=False)
    return lambda batch: backward(batch.chunk(dist.get_world_size())[dist.get_rank()])


def full(setup: Setup, report: Report) -> None:
    model, side, notes = _model(setup), setup["side"], {}
    if side in ("pipeline", "pipeline-v", "fsdp2"):
        dist.init_process_group("gloo")
    backward: Backward
    if side in ("pipeline", "pipeline-v"):
        model = pipeline = Pipeline(model, setup["shape"], is_v=side == "pipeline-v")
        backward, notes["note"] = pipeline.backward, pipeline.layout
    else:
        backward = _sharded(model) if side == "fsdp2" else _plain(model)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
    for step in itertools.count():
        loss = backward(tokens(setup["shape"], step))
        optimizer.step()
        optimizer.zero_grad()
        if side == "millrace":
            await_workers(model)
        report(**({} if loss is None else {"loss": loss}), **({} if step else notes))


def sft_trainer(model: Any, sequences: Tensor, on_loss: Callable[[float], None], **settings: object) -> Any:
    """Returns TRL's trainer for LoRA on these tokens. ``settings`` are those of its configuration."""
    datasets, tokenizers, trl = map(importlib.import_module, ("datasets", "tokenizers", "trl"))

    class Turns(transformers.TrainerCallback):
        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
            if "loss" in logs:
                on_loss(float(logs["loss"]))

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"<pad>": 0, "<s>": 1, "</s>": 2}, "<pad>"))
    make_tokenizer: Any = transformers.PreTrainedTokenizerFast
    arguments = trl.SFTConfig(
        logging_steps=1,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        dataset_kwargs={"skip_prepare_dataset": True},
        **settings,
    )
    torch.manual_seed(0)  # for the adapters
    return trl.SFTTrainer(
        model,
        arguments,
        train_dataset=datasets.Dataset.from_dict({"input_ids": sequences.tolist()}),
        processing_class=make_tokenizer(tokenizer_object=words, pad_token="<pad>", eos_token="</s>"),
        peft_config=None if hasattr(model, "peft_config") else lora_config(),
        callbacks=[Turns()],
    )


def sft_lora(setup: Setup, report: Report) -> None:
    """TRL's SFT in float32, without gradient checkpointing. Under a launcher's variables it uses DDP."""

    def on_loss(loss: float) -> None:
        if setup["side"] == "millrace":
            await_workers(model)
        report(loss=loss)

    shape, model = setup["shape"], _model(setup)
    sft_trainer(
        model,
        torch.cat([tokens(shape, step) for step in range(_ENDLESS_STEPS)]),
        on_loss,
        per_device_train_batch_size=shape.samples // (2 if setup["side"] == "ddp" else 1),
        learning_rate=10 * LEARNING_RATE,
        bf16=False,
        gradient_checkpointing=False,
        ddp_find_unused_parameters=False,
    ).train()
