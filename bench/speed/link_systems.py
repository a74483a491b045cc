"""What llama_link.py trains and compares. Does not import PyTorch."""

from dataclasses import replace

from .workloads import WORKLOADS, Workload

# Global batch sizes, chosen by arithmetic before any measurement. An all-reduce of the model's 63 MB takes
# 0.5 s at 1 Gbit/s, and a sample takes 11 GFLOP. At 140 GFLOP/s per process, computing takes about a third
# of the link's time, or nearly four times it.
BATCHES = {"link-bound": 4, "compute-bound": 48}

PEERS = ["ddp", "fsdp2"]
LAYOUTS: dict[str, list[str]] = {
    "data-parallel": ["parallel.plan=data-parallel"],
    "zero-3": ["parallel.plan=data-parallel", "parallel.shard=zero-3"],
    "planned": [],  # Trainer's default, which has a flush and rule bsp
    "zero-3-recompute": ["parallel.plan=data-parallel", "parallel.shard=zero-3", "parallel.recompute=layer"],
    "native": ["parallel.plan=data-parallel", "parallel.collective=native", "parallel.encrypt=false"],
}
COMPUTE_BOUND_LAYOUTS = ["data-parallel", "zero-3"]


def link_llama(batch: int) -> Workload:
    """As in the large Llamas, the embeddings are untied and the blocks hold most of the weights."""
    options = {
        "num_hidden_layers": 8,
        "hidden_size": 384,
        "intermediate_size": 1024,
        "num_attention_heads": 6,
        "num_key_value_heads": 2,
        "vocab_size": 4096,
        "tie_word_embeddings": False,
        "use_cache": False,
    }
    return replace(WORKLOADS["llama"], batch=batch, shape=[128], options=options)
