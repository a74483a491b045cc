"""Runs a model's code on fake tensors, and records its operators, what it reads and what it changes."""
