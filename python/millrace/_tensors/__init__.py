"""Tensors whose memory is elsewhere: in a file, on a worker, or shared with another library."""
