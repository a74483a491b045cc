"""The public names that combine several subpackages. Each file imports PyTorch only if it needs to."""
