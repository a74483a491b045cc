"""The script of product_kernels.py. It reports the CPU time of each step."""

import time

import torch
import transformers

from .common import Report, Setup


def train(setup: Setup, report: Report) -> None:
    import millrace

    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(setup["model"], **setup["sizes"])
    model = transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
    layout = {"workers": 1, "microbatches": 1}
    millrace.parallelize(model, parallel=layout, train={"fallback": "error"}, verbose=False)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    while True:
        tokens, start = torch.randint(config.vocab_size, setup["batch_shape"]), time.process_time()
        model(tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        report(seconds=time.process_time() - start)
