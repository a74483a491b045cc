"""Passes that replace patterns of PyTorch's operators by fused ones."""
