"""Finds a model's tensors in weight files, and writes such files.

``formats`` opens files as ``stored`` tensors. ``weight_names`` matches those to a model, with Transformers'
``converters``. ``weights`` gives the result to a conversion, and ``unread`` to the model itself.
``scaled`` and ``gguf_file`` read quantized files, and ``gguf_config`` the configuration in a GGUF file.
"""
