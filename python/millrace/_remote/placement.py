"""Gives each weight of a model a site, and keeps it there.

The first placement comes from the model's structure, so that a copy or a cast of the model never fills the
script's memory. The first training call replaces it from a profile, usually before anything has been sent.
With several GPUs in the script's process it does so only if memory is short, because the script may have made
tensors beside the weights. Frozen weights that their site has no room for are streamed.
"""

import copy
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from torch import Tensor
from torch.nn import Module

from .._cache_folder import check_room_to_save
from .._errors import Error
from .._native import StageChanges
from . import hooks, moves
from .fleet import Fleet, Site
from .handle import Handle
from .ledger import Ledger
from .mover import Mover
from .operands import forget_copies
from .placed_weights import PlacedWeights
from .planning import SitePlan, SitePlanner
from .sites import size_of
from .storage import Progress, upload
from .structure import LayerCosts, estimated_costs, weights_of

_COPYING_SHARE = 0.1  # of a step, that sending trained weights and their gradients may take

ChooseSites = Callable[[LayerCosts, list[Site]], list[Site]]

_placements = weakref.WeakSet["Placement"]()


class Placement:
    """Decides when to plan again. ``trained_weights`` is "script", "workers" or "auto".

    ``overrule`` gets the first plan's layers and their sites, and returns the sites that they keep for good.
    """

    def __init__(
        self,
        model: Module,
        fleet: Fleet,
        planner: SitePlanner,
        trained_weights: str,
        overrule: ChooseSites | None = None,
    ) -> None:
        self.fleet, self.planner, self.weights = fleet, planner, PlacedWeights(fleet)
        self.ledger = Ledger(model, self.weights, planner)
        self.is_copying_slow = False
        self._model, self._mover = weakref.ref(model), Mover(model, self.weights)
        self._mode, self._overrule = trained_weights, overrule
        self._costs: LayerCosts | None = None  # of the last profile
        self._keys: Mapping[str, object] = {}
        self._reviewed: set[int] | None = None  # the trained weights of that time
        self._live = fleet.live_sites
        self._has_checked_room = False
        hooks.install_for(fleet)
        self._place_by_structure(model)
        self.ledger.open()
        _placements.add(self)

    def _others(self) -> list["Placement"]:
        return [each for each in _placements if each is not self and each.fleet is self.fleet]

    def _place_by_structure(self, model: Module, trains: bool = False) -> None:
        """Plans without a profile.

        Until a call ``trains``, only the weights must fit, since the script may yet freeze them.
        """
        sizes, weights = (len(self.fleet.live_sites), self.fleet.home.flops_per_s), self.weights
        if (costs := estimated_costs(model, *sizes)) is None:
            return
        earlier = [weights.site_of_weight(own[0]) or self.fleet.home for own in costs.weights]
        weights.by_id, self.ledger.reserved = {}, Counter()
        weights.streamed.keep(())
        keys, taken = {"microbatches": costs.batch, "recompute": "none"}, self.ledger.taken_by_others
        sites = self.planner.plan(costs, taken(), keys).sites
        if self._overrule is not None:  # it may be a collective, and only some processes lack memory
            sites = earlier if trains else self._overrule(costs, sites)
        costs = estimated_costs(model, *sizes, trains) or costs
        plan = self.planner.plan(costs, taken(), keys, sites=sites)
        if self.planner.shortage(plan):
            fixed, able = sites if self._overrule else None, weights.streamed.able_sites(weights_of(model))
            plan = self._fitting(  # no layer stays resident, because the activations are unknown
                lambda: self.planner.plan(
                    costs, taken(), keys, sites=fixed, can_stream=able, keeps_layers=False
                ),
                "training" if trains else "the weights",
            )
        weights.assign(costs, plan, awaits_adapters=not trains and self._costs is None)
        self._apply(model)

    def _give_way(self) -> None:
        """Streams all that can be streamed, until the next training call plans again."""
        model, weights = self._model(), self.weights
        if model is None or not (able := weights.streamed.able_sites(weights.tensors())):
            return
        layers, flags = [[tensor] for tensor, _ in weights], [site in able for _, site in weights]
        weights.streamed.choose(layers, flags, weights.streamable(weights.by_id, self._costs is None))
        self.forget_review()
        self._apply(model)

    def forget_review(self) -> None:
        """Makes the next training call plan the placement again."""
        self.ledger.reserved, self._reviewed = Counter(), None
        self.fleet.epoch += 1

    def _fitting(self, make_plan: Callable[[], SitePlan], what: str = "training") -> SitePlan:
        """Returns a plan that fits, if need be after the other models have given way. Raises otherwise."""
        plan = make_plan()
        if self.planner.shortage(plan) and self._others():
            for other in self._others():
                other._give_way()
            plan = make_plan()
        if error := self.planner.shortage(
            plan, f"{what}, even with streaming" if any(plan.streamed) else what
        ):
            raise error
        return plan

    def refresh(self, trains: bool = False) -> None:
        """Places new weights, and those that the script has replaced or that a lost worker held."""
        fleet, model, weights = self.fleet, self._model(), self.weights
        if model is None:
            return
        fleet.notice_losses()
        if self._live != fleet.live_sites:
            self._place_after_loss(model)
        if trains and self._cannot_train():
            before = weights.by_id, weights.layer_names, copy.copy(weights.streamed), self.ledger.reserved
            try:
                self._place_by_structure(model, trains=True)
            except Error:  # the script may go on with fewer trained weights
                weights.by_id, weights.layer_names, weights.streamed, self.ledger.reserved = before
                raise
        moves.move_accumulators(fleet)
        self._apply(model)
        if trains and not self._has_checked_room:
            self._check_room_to_save()
        weights.note_versions()

    def _check_room_to_save(self) -> None:
        if trained := sum(size for site, size in self.weights.trained_bytes().items() if site.link):
            self._has_checked_room = True
            check_room_to_save((1 + self.planner.optimizer.buffers) * trained)

    def _cannot_train(self) -> bool:
        """Whether a streamed weight is trained, or the sites lack even the room for the gradients."""
        trained = [tensor for tensor, _ in self.weights if tensor.requires_grad]
        memory = sum(map(self.planner.cluster.memory_bytes, self.fleet.sites))
        return 2 * sum(map(size_of, trained)) > memory or any(
            each in self.weights.streamed for each in trained
        )

    def _place_after_loss(self, model: Module) -> None:
        for tensor, _ in self.weights:
            if isinstance(tensor, Handle):
                tensor.held.check()
        costs, before = self._costs, self.weights.by_id
        self.ledger.reserved = Counter()
        if costs is None or not before.keys() >= {id(each) for layer in costs.weights for each in layer}:
            self._place_by_structure(model)
        else:
            self.weights.by_id = {key: each for key, each in before.items() if not each.site.is_lost}
            self.weights.assign(costs, self._profiled_plan(costs, None, StageChanges.NEVER))
        self._live = self.fleet.live_sites

    def _profiled_plan(self, costs: LayerCosts, sites: list[Site] | None, changes: StageChanges) -> SitePlan:
        """Returns a plan that fits. The arguments are those of ``SitePlanner.plan``."""
        weights = [each for layer in costs.weights for each in layer]
        able = self.weights.streamed.able_sites([each for each in weights if not each.requires_grad])
        return self._fitting(
            lambda: self.planner.plan(
                costs,
                self.ledger.taken_beside(weights),
                self._keys,
                sites=sites,
                changes=changes,
                can_stream=able,
            )
        )

    def _apply(self, model: Module) -> None:
        self.weights.follow(model)
        self.weights.keeps_trained = self._should_keep_trained()
        self._mover.apply(model)

    def _should_keep_trained(self) -> bool:
        if self._mode != "auto":
            return self._mode == "script"
        return self.weights.are_few_trained() and not self.is_copying_slow

    def may_review(self, weights: Iterable[Tensor]) -> bool:
        """Whether a training call that reads these weights may decide the placement: they are most."""
        read = sum(size_of(each) for each in weights if id(each) in self.weights.by_id)
        return 2 * read > sum(map(size_of, self.weights.tensors())) and self._overrule is None

    def wants_review(self, weights: Iterable[Tensor]) -> bool:
        is_current = self._reviewed is not None and self._reviewed >= self.weights.trained()
        return not is_current and self.may_review(weights)

    def review(
        self, costs: LayerCosts, keys: Mapping[str, object], sites: list[Site], is_fixed: bool
    ) -> None:
        """Plans for a profiled training call, and moves the weights.

        ``sites`` are where its layers are now, or where they must be if that ``is_fixed``.
        """
        model = self._model()
        assert model is not None
        own = [[each for each in layer if id(each) in self.weights.by_id] for layer in costs.weights]
        self._costs, self._keys = replace(costs, weights=own), keys
        if self._reviewed is None:
            self.ledger.warn_of_unplaced_models()
        if is_fixed:
            plan = self._profiled_plan(self._costs, sites, StageChanges.NEVER)
        elif len(self.fleet.gpus) > 1:
            plan = self._profiled_plan(self._costs, sites, StageChanges.IF_SHORT)
        else:
            has_sent = any(isinstance(each, Handle) and each.held.number for each, _ in self.weights)
            plan = self._profiled_plan(
                self._costs, sites if has_sent else None, StageChanges.IF_SHORT_OR_SLOW
            )
        self.weights.assign(self._costs, plan)
        self.is_copying_slow = False
        if self._mode == "auto" and self._should_keep_trained():
            self.is_copying_slow = self._copying_s() > _COPYING_SHARE * plan.step_s
        self._apply(model)
        self._reviewed = self.weights.trained()

    def _copying_s(self) -> float:
        """Returns the seconds that sending the workers' trained weights and their gradients would take."""
        link, home = self.planner.cluster.link, self.fleet.home
        trained = ((tensor, site) for tensor, site in self.weights if tensor.requires_grad and site.link)
        return sum(
            2 * size_of(tensor) / link(home, site)["bandwidth_bytes_per_s"] for tensor, site in trained
        )

    def upload(self, progress: Progress) -> None:
        """Sends the weights that the workers lack."""
        upload((each.held for each, _ in self.weights if isinstance(each, Handle)), progress)

    def release(self) -> None:
        """Brings back the weights and what follows them."""
        self._mover.bring_back(self._model(), [other.weights for other in self._others()])

    def close(self) -> bool:
        """Returns whether this was the fleet's last placement."""
        _placements.discard(self)
        self.ledger.close()
        self.weights.by_id, self._costs = {}, None
        self._mover.announce_targets(None)
        self.weights.streamed.keep(())
        if is_last := not self._others():
            forget_copies(self.fleet)
        return is_last
