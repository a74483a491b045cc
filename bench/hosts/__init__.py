"""The benchmarks across hosts. Only ``scripts`` imports PyTorch, and it runs on the hosts."""
