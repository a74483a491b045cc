"""The parts of across_hosts.py. Only ``scripts`` imports PyTorch, and it runs on the hosts."""
