"""Runs the user's module in PyTorch, without changing it or disturbing the script's other threads."""
