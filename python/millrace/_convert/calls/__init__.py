"""Converts one call of a module, whose outputs go to the user's own code; see docs/parallelize.md."""
