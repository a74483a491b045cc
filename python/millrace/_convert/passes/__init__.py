"""Turns a trace into layers: divides the loss, cuts, rewrites, differentiates, and writes the manifest."""
