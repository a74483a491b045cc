"""Finds a model's tensors in weight files, and writes such files.

``formats`` opens files as ``stored`` tensors. ``weight_names`` matches those to a model, with Transformers'
``converters``. ``weights`` gives the result to a conversion, and ``unread`` to the model itself.
``scaled`` and ``gguf_file`` read quantized files, and ``gguf_config`` the configuration in a GGUF file.

``weight_names`` serves ``load_pretrained``, ``weights=``, ``init_weights`` and exports. It runs the
converters on the meta device, and then produces one tensor at a time.

``load_pretrained`` is ``from_pretrained`` with its reading step replaced. A tensor that is stored as the
model uses it is a mapping of its file. One that needs a cast or stacking stays unread until its first use,
and then maps a temporary file.

A quantized weight is a read-only tensor subclass around its *codes*. It is traced like any other weight, but
the manifest lists the codes, so plans and workers see only those bytes. The pass ``use_quantized_weights``
moves the decoding into embeddings and products, and ``_quantized/operators.py`` does the same for code that
runs in Python. ``bnb_layers.py`` gives bitsandbytes' layers such weights.
"""
