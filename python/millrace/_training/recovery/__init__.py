"""Continues a run after a process is lost."""
