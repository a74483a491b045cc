"""The converter's representation: graphs, size expressions, and what is known about each operator."""
