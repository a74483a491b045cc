"""Tensors that worker processes hold for the script, and the choice of where a model's weights live.

- ``link`` queues the commands for one worker. ``cluster`` joins the workers, waits for their replies, goes on
  without those that are lost, and admits new ones. millrace/hosts/remote/commands.h describes the messages.
- ``storage`` is memory on a worker. It keeps a copy in the script while it can, in a file if that is large.
- ``handle`` is a tensor in such a storage, and ``tensor`` makes it behave like any other.
- ``operators`` runs an operator on handles: ``results`` predicts its results, ``device_choice`` chooses
  where it runs, and ``operands`` brings its operands there. The script waits only when it reads a value.
  ``recording`` adds it to the ``history`` from which the script restores what a lost worker held.
  ``slices`` runs it on a tensor that several devices hold in parts.
- ``moves`` turns the script's tensors into handles and back, without changing their Python objects.
  ``optimizers`` moves an optimizer's state to its weights.
- ``placement`` gives each weight of a model a device, from a profile or from the estimates of ``structure``.
  ``planning`` asks the native planner, with the ``cluster_model`` and the model's ``memory_budget``.
  ``placed_weights`` records the answer, and ``mover`` carries it out. ``copies`` has the weights of replicas.
- A weight on a GPU of the script's own process is an ordinary tensor. ``alignment`` brings the operands of
  Python code to it, and ``hooks`` keeps libraries from moving it away.

Views of a handle exist only in the script, and the meta device predicts an operator's results. Conversions
run on the storages' copies, so none fetches a weight. Meanwhile CPU workers measure their speeds, and
``prefetch`` fills their caches. ``handover`` moves weights from worker to worker. After a loss, the survivors
get again the commands that no reply has confirmed. New workers join by such a regrouping too.
"""
