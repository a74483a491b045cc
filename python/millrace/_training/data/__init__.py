"""Reads the user's data as streams of batches, and records the position in it."""
