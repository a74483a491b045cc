"""The script that generates. The message "save" makes it save its adapter instead."""

import time
from typing import Any
from unittest import mock

import torch
import transformers

from .common import Report, Setup, lora_config, parallelized, tokens

_PROMPT_TOKENS = 4


def generate(setup: Setup, report: Report) -> None:
    model: Any = transformers.LlamaForCausalLM.from_pretrained("model")
    waits = 0
    if setup["is_millrace"]:
        from millrace._remote.cluster import Cluster

        def counted(*args: Any, reply: Any = Cluster.reply) -> Any:
            nonlocal waits
            waits += 1
            return reply(*args)

        mock.patch.object(Cluster, "reply", counted).start()
        model = parallelized(model, setup)
    if setup["lora"]:
        import peft

        torch.manual_seed(0)
        config = lora_config()
        config.init_lora_weights = False  # or the adapters would add zeros
        model = peft.get_peft_model(model, config).eval()
    prompt, count = tokens(setup["shape"], 0)[:1, :_PROMPT_TOKENS], setup["tokens"]
    while True:
        waits, start_s, start_cpu_s = 0, time.perf_counter(), time.process_time()
        found = model.generate(input_ids=prompt, min_new_tokens=count, max_new_tokens=count, do_sample=False)
        seconds, cpu_s = time.perf_counter() - start_s, time.process_time() - start_cpu_s
        if report(tokens=found.tolist(), seconds=seconds, cpu_s=cpu_s, waits=waits) == "save":
            model.save_pretrained("adapter")
            return
