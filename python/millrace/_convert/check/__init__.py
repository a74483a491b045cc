"""Compares a conversion with PyTorch."""
