"""Gives each weight of a model a site, and keeps it there.

The first placement comes from the model's structure, so that a copy or a cast of the model never fills the
script's memory. The first training call replaces it from a profile, usually before anything has been sent.
With several GPUs in the script's process it does so only if memory is short, because the script may have made
tensors beside the weights. Frozen weights that their site has no room for are streamed.
"""

import contextlib
import copy
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._cache_folder import check_room_to_save
from .._errors import Error
from .._formats import PlanFile
from .._native import StageChanges
from .._quantized import codes_of
from . import hooks, moves
from .copies import WeightCopies
from .fleet import Fleet, Regrouped, Site
from .handle import Handle
from .ledger import Ledger
from .mover import Mover
from .operands import forget_copies
from .placed_weights import PlacedWeights
from .planning import SitePlan, SitePlanner, names_layout, without_layout
from .sites import size_of
from .storage import Progress, fetch, review_only_copies, upload
from .structure import LayerCosts, estimated_costs, registered_tensors, weights_of

ChooseSites = Callable[[LayerCosts, list[Site]], list[Site]]

_placements = weakref.WeakSet["Placement"]()


def _weights_in(costs: LayerCosts) -> list[Tensor]:
    return [each for layer in costs.weights for each in layer]


@dataclass
class Review:
    """A plan from a profile, with the ``keys`` of ``parallel`` and the weights that were ``trained`` then."""

    costs: LayerCosts
    keys: Mapping[str, object]
    plan: SitePlan
    trained: set[int]


class Placement:
    """Decides when to plan again. ``reviewed`` is the last plan from a profile, while it holds.

    ``overrule`` gets the first plan's layers and their sites, and returns the sites that they keep for good.
    """

    def __init__(
        self,
        model: Module,
        fleet: Fleet,
        planner: SitePlanner,
        overrule: ChooseSites | None = None,
    ) -> None:
        self.fleet, self.planner, self.weights = fleet, planner, PlacedWeights(fleet)
        self.ledger = Ledger(model, self.weights, planner)
        self.copies = WeightCopies(fleet)
        self.reviewed: Review | None = None
        self._model, self._mover = weakref.ref(model), Mover(model, self.weights)
        self._overrule = overrule
        self._is_profiled = self._needs_review = self._has_layout = False
        self._live, self._regroupings = fleet.live_sites, fleet.regroupings  # when it was last refreshed
        self._has_checked_room = False
        self._settled: object = None  # the model's state when its weights were last placed
        self._can_train = False  # whether training was then found to fit
        self._guessed_speeds = self._relative_speeds() if fleet.guesses_speeds else None
        hooks.install_for(fleet)
        self._place_by_structure(model)
        self.ledger.open()
        _placements.add(self)

    def _relative_speeds(self) -> list[float]:
        return [site.flops_per_s / self.fleet.home.flops_per_s for site in self.fleet.live_sites]

    def follow_speeds(self) -> None:
        """Places the weights again if the hosts' speeds were guessed wrongly. Call it before sending them."""
        if self._guessed_speeds is not None and (model := self._model()) is not None:
            self.fleet.settle_speeds()
            guessed, self._guessed_speeds = self._guessed_speeds, None
            if guessed != self._relative_speeds():
                self._place_by_structure(model)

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
        weights.by_id, weights.replicas, self.ledger.reserved, self.reviewed = {}, {}, Counter(), None
        weights.streamed.keep(())
        keys, taken = {"microbatches": costs.batch, "recompute": "none"}, self.ledger.taken_by_others
        sites = [site for (site,) in self.planner.plan(costs, taken(), keys).groups]
        if self._overrule is not None:  # it may be a collective, and only some processes lack memory
            sites = earlier if trains else self._overrule(costs, sites)
        costs = estimated_costs(model, *sizes, trains) or costs
        stages = self.planner.stages(costs.names, [(site,) for site in sites])
        plan = self.planner.plan(costs, taken(), keys, stages=stages)
        if self.planner.shortage(plan):
            fixed, able = stages if self._overrule else None, weights.streamed.able_sites(weights_of(model))
            plan = self._fitting(  # no layer stays resident, because the activations are unknown
                lambda: self.planner.plan(
                    costs, taken(), keys, stages=fixed, can_stream=able, keeps_layers=False
                ),
                "training" if trains else "the weights",
            )
        weights.assign(costs, plan, awaits_adapters=not trains and not self._is_profiled)
        self._forget_copies()
        self._apply(model)

    def follow_layout(self, keys: Mapping[str, object], weights: Iterable[Tensor]) -> None:
        """Gives a model that has not trained the stages and replicas of these keys. Raises if it cannot.

        Only the first call that reads most of the weights does so. The first training call plans again.
        """
        named = {key: keys[key] for key in ("plan", "workers", "stages", "replicas") if key in keys}
        model, sites = self._model(), len(self.fleet.live_sites)
        is_due = names_layout(named) and not (self._is_profiled or self._has_layout)
        if model is None or not is_due or not self.may_review(weights):
            return
        self._has_layout = True
        if (costs := estimated_costs(model, sites, self.fleet.home.flops_per_s, trains=False)) is not None:
            named |= {"recompute": "none"}
            plan = self.planner.plan(
                replace(costs, most_replicas=sites), self.ledger.taken_by_others(), named
            )
            if error := self.planner.shortage(plan, "the weights"):
                raise error
            self.weights.assign(costs, plan, awaits_adapters=True)
            self._forget_copies()
            self._apply(model)

    def _give_way(self) -> None:
        """Streams all that can be streamed, until the next training call plans again."""
        model, weights = self._model(), self.weights
        if model is None or not (able := weights.streamed.able_sites(weights.tensors())):
            return
        layers, flags = [[tensor] for tensor, _ in weights], [site in able for _, site in weights]
        weights.streamed.choose(layers, flags, weights.streamable(weights.by_id, not self._is_profiled))
        self.reviewed = None
        self.forget_review()
        self._apply(model)

    def forget_review(self) -> None:
        """Makes the next training call plan the placement again."""
        self.ledger.reserved, self._needs_review = Counter(), True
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
        if (model := self._model()) is not None:
            self.fleet.notice_losses()
            self._refresh(model, trains)
            while self.is_stale:  # moving the weights has shown another loss
                self._refresh(model, trains)

    @property
    def is_stale(self) -> bool:
        """Whether the workers have regrouped since the last ``refresh``. Any wait for one may do that."""
        return self._regroupings != self.fleet.regroupings

    def check_current(self) -> None:
        if self.is_stale:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    @contextlib.contextmanager
    def staying_current(self) -> Iterator[None]:
        """Surrounds work that numbers the sites. If it becomes stale, its result or failure means nothing."""
        self.check_current()
        try:
            yield
        except Exception:
            self.check_current()
            raise
        self.check_current()

    def _refresh(self, model: Module, trains: bool) -> None:
        fleet, weights, regroupings = self.fleet, self.weights, self.fleet.regroupings
        if self._live != fleet.live_sites:
            self._follow_hosts(model)
        moves.move_accumulators(fleet)
        if (
            self._state_of(model) != self._settled
            or weights.has_new_training()
            or (trains and not self._can_train)
        ):
            self._follow(model, trains)
            self._settled, self._can_train = self._state_of(model), trains
        weights.note_versions()
        self._regroupings = regroupings

    def _state_of(self, model: Module) -> object:
        """Returns a value that stays equal while no weight needs another place."""
        tensors = list(map(codes_of, registered_tensors(model)))
        memory = [
            (each.held.serial, each.held.site)
            if isinstance(each, Handle)
            else _torch.has_storage(each) and _torch.storage_id(each)
            for each in tensors
        ]
        return self.fleet.epoch, list(map(id, tensors)), [each.requires_grad for each in tensors], memory

    def _follow(self, model: Module, trains: bool) -> None:
        weights = self.weights
        if trains and self._cannot_train():
            before = (
                vars(weights) | {"streamed": copy.copy(weights.streamed)},
                self.ledger.reserved,
                self.reviewed,
            )
            try:
                self._place_by_structure(model, trains=True)
            except Error:  # the script may go on with fewer trained weights
                weights.__dict__, self.ledger.reserved, self.reviewed = before
                raise
        self._apply(model)
        if trains and not self._has_checked_room:
            self._check_room_to_save()

    def _check_room_to_save(self) -> None:
        if trained := sum(size for site, size in self.weights.trained_bytes().items() if site.link):
            self._has_checked_room = True
            check_room_to_save((1 + self.planner.optimizer.buffers) * trained)

    def _cannot_train(self) -> bool:
        """Whether a streamed weight is trained, or the sites lack even the room for the gradients."""
        trained = [tensor for tensor, _ in self.weights if tensor.requires_grad]
        memory = sum(map(self.planner.cluster.memory_bytes, self.fleet.live_sites))
        return 2 * sum(map(size_of, trained)) > memory or any(
            each in self.weights.streamed for each in trained
        )

    def _follow_hosts(self, model: Module) -> None:
        """Places the weights again after a loss. For a new host, the next training call decides."""
        self.planner.cluster.add_new_sites()
        live = self.fleet.live_sites
        if self.reviewed is None or any(site.is_lost for site in self._live):
            self._place_again(model)
        if not set(self._live) >= set(live):
            self.forget_review()
        self._live = live

    def _place_again(self, model: Module) -> None:
        for tensor, _ in self.weights:
            if isinstance(tensor, Handle):
                tensor.held.check()
        reviewed, before = self.reviewed, self.weights.by_id
        self.ledger.reserved = Counter()
        if reviewed is None or not before.keys() >= set(map(id, _weights_in(reviewed.costs))):
            self._place_by_structure(model)
        else:
            self.weights.by_id = {key: each for key, each in before.items() if not each.site.is_lost}
            self.weights.replicas = {}
            # The user's layout may need more sites than are left.
            keys = without_layout(reviewed.keys)
            self._adopt(reviewed.costs, keys, self.profiled_plan(reviewed.costs, keys))

    def profiled_plan(
        self,
        costs: LayerCosts,
        keys: Mapping[str, object],
        stages: PlanFile | None = None,
        changes: StageChanges = StageChanges.NEVER,
        present: tuple[SitePlan, int] | None = None,
    ) -> SitePlan:
        """Returns a plan that fits. The arguments are those of ``SitePlanner.plan``."""
        weights = _weights_in(costs)
        able = self.weights.streamed.able_sites([each for each in weights if not each.requires_grad])
        return self._fitting(
            lambda: self.planner.plan(
                costs,
                self.ledger.taken_beside(weights),
                keys,
                stages=stages,
                changes=changes,
                can_stream=able,
                present=present,
            )
        )

    def _adopt(self, costs: LayerCosts, keys: Mapping[str, object], plan: SitePlan) -> None:
        groups_before = dict(self.weights.replicas)
        self.weights.assign(costs, plan)
        self.reviewed, self._needs_review = Review(costs, keys, plan, self.weights.trained()), False
        if groups_before or self.weights.replicas or self._live != self.fleet.live_sites:
            self._forget_copies()

    def _forget_copies(self) -> None:
        self.copies.keep(lambda key, site: site in self.weights.replicas.get(key, ()))
        self.fleet.epoch += 1

    def _apply(self, model: Module) -> None:
        self._settled = None
        self.weights.follow(model)
        self.weights.keeps_trained = self._should_keep_trained()
        self._mover.apply(model)
        if self.weights.keeps_trained and self.weights.trained():  # some may have been frozen only now
            fetch(
                each.held
                for each, _ in self.weights
                if isinstance(each, Handle) and each.held.is_irreplaceable
            )
        review_only_copies(self.fleet)

    def _should_keep_trained(self) -> bool:
        if self.planner.trained_weights != "auto":
            return self.planner.trained_weights == "script"
        if self.reviewed is not None and self.reviewed.trained >= self.weights.trained():
            return self.reviewed.plan.keeps_trained
        return self.weights.are_few_trained()

    @property
    def may_move_for_speed(self) -> bool:
        return len(self.fleet.gpus) <= 1

    def may_review(self, weights: Iterable[Tensor]) -> bool:
        """Whether a training call that reads these weights may decide the placement: they are most."""
        read = sum(size_of(each) for each in weights if id(each) in self.weights.by_id)
        return 2 * read > sum(map(size_of, self.weights.tensors())) and self._overrule is None

    def wants_review(self, weights: Iterable[Tensor]) -> bool:
        is_current = self.reviewed is not None and self.reviewed.trained >= self.weights.trained()
        return (self._needs_review or not is_current) and self.may_review(weights)

    def own_costs(self, costs: LayerCosts) -> LayerCosts:
        """Returns a call's costs with only the model's weights, and with what is known of their training."""
        own = [[each for each in layer if id(each) in self.weights.by_id] for layer in costs.weights]
        is_partial = any(
            self.weights.is_trained(each) != each.requires_grad for layer in own for each in layer
        )
        return replace(costs, weights=own, hides_training=is_partial and not self.weights.are_few_trained())

    def review(self, costs: LayerCosts, keys: Mapping[str, object], stages: PlanFile, is_fixed: bool) -> None:
        """Plans for a profiled training call, and moves the weights.

        ``stages`` are where its layers are now, or where they must be if that ``is_fixed``.
        """
        costs = self.own_costs(costs)
        if not self._is_profiled:
            self.ledger.warn_of_unplaced_models()
        self._is_profiled = True
        has_sent = self.reviewed is not None or any(
            isinstance(each, Handle) and each.held.number for each, _ in self.weights
        )
        if is_fixed:
            plan = self.profiled_plan(costs, keys, stages)
        elif names_layout(keys):
            plan = self.profiled_plan(costs, keys)
        elif not self.may_move_for_speed:
            plan = self.profiled_plan(costs, keys, stages, StageChanges.IF_SHORT)
        else:
            plan = self.profiled_plan(
                costs, keys, stages if has_sent else None, StageChanges.IF_SHORT_OR_SLOW
            )
        self.move_to(costs, keys, plan)

    def move_to(self, costs: LayerCosts, keys: Mapping[str, object], plan: SitePlan) -> None:
        """Moves the weights to where a plan of a profiled call says."""
        model = self._model()
        assert model is not None
        self._adopt(costs, keys, plan)
        self._apply(model)

    def upload(self, progress: Progress) -> None:
        """Sends the weights that the workers lack."""
        upload((each.held for each, _ in self.weights if isinstance(each, Handle)), progress)

    def release(self) -> None:
        """Brings back the weights and what follows them."""
        self.copies.keep(lambda key, site: False)
        self._mover.bring_back(self._model(), [other.weights for other in self._others()])

    def close(self) -> bool:
        """Returns whether this was the fleet's last placement."""
        _placements.discard(self)
        self.ledger.close()
        self.weights.by_id, self.reviewed = {}, None
        self.copies.keep(lambda key, site: False)
        self._mover.announce_targets(None)
        self.weights.streamed.keep(())
        if is_last := not self._others():
            forget_copies(self.fleet)
        return is_last
