"""Reads a model's tensors from the model or from safetensors files, and writes such files."""
