"""Gives each weight of a model a site, and keeps it there.

The first placement comes from the model's structure, so that a copy or a cast of the model never fills the
script's memory. The first training call replaces it from a profile, usually before anything has been sent.
With several GPUs in the script's process it does so only if memory is short, because the script may have made
tensors beside the weights. Frozen weights that their site has no room for are streamed.
"""

import copy
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._cache_folder import check_room_to_save
from .._convert.module.targets import PlacedTarget, Target, placed_targets
from .._devices import device_of
from .._errors import Error, warn
from .._mapped import is_in_file
from .._quantized import QuantizedTensor, codes_of
from .._wording import byte_count
from . import hooks, moves
from .fleet import Fleet, Site
from .handle import Handle, site_of
from .moves import Move
from .operands import forget_copies
from .planning import SitePlan, SitePlanner
from .sites import copied_weights, size_of
from .storage import Progress, storages_of, upload
from .streaming import StreamedWeights
from .structure import LayerCosts, estimated_costs, own_weights, weights_of

_TRAINING_COPIES = 4  # of a trained weight: itself, its gradient and two moments
_SAVED_COPIES = 3  # the same without the gradient
_COPYING_SHARE = 0.1  # of a step, that sending trained weights and their gradients may take
_WORTH_MOVING = 0.9  # of the step's time, after weights that were sent have moved
_LARGE_SHARE = 0.25  # of the script's memory
_HOST = torch.device("cpu")

ChooseSites = Callable[[LayerCosts, list[Site]], list[Site]]

_placements = weakref.WeakSet["Placement"]()
_measured_beside = weakref.WeakKeyDictionary[Fleet, set[int]]()  # the ids of the parameters of that time


def _follow_codes(model: Module) -> None:
    for each in model.parameters():
        if isinstance(each, QuantizedTensor):
            each.follow_codes()


class Placement:
    """``trained_weights`` is "script", "workers" or "auto". ``layer_names`` are those of each site.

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
        self._overrule = overrule
        self._origins = weakref.WeakKeyDictionary({each: device_of(each) for each in model.modules()})
        self.fleet, self.planner, self._model = fleet, planner, weakref.ref(model)
        self.layer_names: list[tuple[Site, str]] = []
        self.streamed = StreamedWeights(fleet, planner)
        self.keeps_trained = False  # whether the script holds the trained weights of the workers' layers
        self.is_copying_slow = False
        self._mode, self._sites = trained_weights, dict[int, Move]()
        self._costs: LayerCosts | None = None  # of the last profile
        self._given: Mapping[str, object] = {}
        self._reviewed: set[int] | None = None  # the trained weights of that time
        self._needed, self._pinned = Counter[Site](), set[int]()
        self._known_trained = set[int]()  # weights that count as trained, even while they are frozen
        self._versions: dict[int, int] = {}  # of the weights that the last call with gradients could train
        self._live = fleet.live_sites
        self._has_checked_room = False
        self._announced: list[int] = []  # its keys of placed_targets
        hooks.install_for(fleet)
        self._free_own_memory(model)
        self._place_by_structure(model)
        _placements.add(self)

    def _free_own_memory(self, model: Module) -> None:
        """Counts as free what the weights occupied when the fleet was measured, since plans include them."""
        fleet = self.fleet
        if fleet not in _measured_beside:
            weights = (each for each in moves.plain_tensors() if type(each) is torch.nn.Parameter)
            _measured_beside[fleet] = set(map(id, weights))
        for each in weights_of(model):
            if id(each) in _measured_beside[fleet] and type(each) is torch.nn.Parameter:
                _measured_beside[fleet].remove(id(each))
                if (site := site_of(each, fleet)).device == each.device and not is_in_file(each):
                    site.memory_bytes += size_of(each)

    def _others(self) -> list["Placement"]:
        return [each for each in _placements if each is not self and each.fleet is self.fleet]

    def _trained(self) -> set[int]:
        return {key for key, (tensor, _) in self._sites.items() if self._is_trained(tensor)}

    def _is_trained(self, weight: Tensor) -> bool:
        return weight.requires_grad or id(weight) in self._known_trained

    def _note_training(self) -> None:
        """Remembers adapters, and weights that have been updated.

        Scripts freeze those for single calls, as for DPO's reference or a GAN's other half, which must not
        move them. A model that is frozen before it was trained, as for LoRA, does count as frozen.
        """
        weights = {key: tensor for key, (tensor, _) in self._sites.items()}
        updated = {
            key
            for key, old in self._versions.items()
            if key in weights and _torch.version(weights[key]) != old
        }
        self._known_trained = (self._known_trained | updated) & weights.keys()
        if self._are_few_trained():
            self._known_trained = self._trained()

    def footprint(self, weights: Iterable[Tensor], trains: bool = True) -> Counter[Site]:
        """Returns the bytes of these weights at their sites, with the state of training if it ``trains``.

        Streamed weights take memory only during their own calls, and do not count.
        """
        found = Counter[Site]()
        for each in {id(each): each for each in weights if each not in self.streamed}.values():
            site = self._sites[id(each)].site if id(each) in self._sites else self.fleet.home
            found[site] += size_of(each) * (_TRAINING_COPIES if trains and each.requires_grad else 1)
        return found

    def taken_beside(self, weights: Iterable[Tensor]) -> Counter[Site]:
        """Returns the memory that the model's other weights and the other models need."""
        own = [tensor for tensor, _ in self._sites.values()]
        taken = self.footprint(own) - self.footprint(weights)
        if self.keeps_trained:
            copied = (each for each in own if each.requires_grad and self._sites[id(each)].site.link)
            taken[self.fleet.home] += _TRAINING_COPIES * sum(map(size_of, copied))
        return taken + self._taken_by_others()

    def _taken_by_others(self) -> Counter[Site]:
        return sum((other._reserved() for other in self._others()), Counter())

    def _reserved(self) -> Counter[Site]:
        """A model that has not been trained, such as a reference, needs only its weights."""
        return self._needed | self.footprint((each.tensor for each in self._sites.values()), trains=False)

    def reserve(self, plan: SitePlan) -> None:
        self._needed |= (
            Counter({site: int(size) for site, size in plan.needed_bytes.items()}) - self._taken_by_others()
        )

    def _place_by_structure(self, model: Module, trains: bool = False) -> None:
        """Until a call ``trains``, only the weights must fit, since the script may yet freeze them."""
        sizes = len(self.fleet.live_sites), self.fleet.home.flops_per_s
        if (costs := estimated_costs(model, *sizes)) is None:
            return
        earlier = [self.site_of_weight(own[0]) or self.fleet.home for own in costs.weights]
        self._sites, self._needed = {}, Counter()
        self.streamed.keep(())
        taken, weights = self._taken_by_others(), weights_of(model)
        given = {"microbatches": costs.batch, "recompute": "none"}
        plan = self.planner.plan(costs, taken, given)
        if self._overrule is not None:  # it may be a collective, and only some processes lack memory
            plan.sites = earlier if trains else self._overrule(costs, plan.sites)
        self._assign(costs, plan)
        held = self.footprint(weights, trains) + taken
        if self.planner.shortage({site: held[site] for site in plan.needed_bytes}, ""):
            assumed, sites = estimated_costs(model, *sizes, trains) or costs, self._overrule and plan.sites
            limits = dict.fromkeys(self.streamed.resident_limits(weights), 0.0)  # activations are unknown
            plan = self._fitting(
                lambda: self.planner.plan(assumed, self._taken_by_others(), given, sites, (), limits),
                "training" if trains else "the weights",
            )
            self._assign(assumed, plan, trains)
        self._apply(model)

    def _give_way(self) -> None:
        """Streams all that can be streamed, until the next training call plans again."""
        if (model := self._model()) is None:
            return
        weights = [each.tensor for each in self._sites.values()]
        if not (sites := self.streamed.resident_limits(weights)):
            return
        flags = [each.site in sites for each in self._sites.values()]
        self.streamed.choose([[each] for each in weights], flags, self._streamable(self._sites, False))
        self._needed, self._reviewed = Counter(), None
        self._apply(model)
        self.fleet.epoch += 1

    def _streamable(self, weights: Mapping[int, Move], trains: bool) -> set[int]:
        """Returns the frozen ones. Until a call ``trains``, an unfrozen model may await its adapters."""
        frozen = {key for key, (tensor, _) in weights.items() if not self._is_trained(tensor)}
        sizes = {key: size_of(tensor) for key, (tensor, _) in weights.items()}
        is_open = not trains and self._costs is None
        return (
            set(weights)
            if is_open and 2 * sum(sizes[key] for key in frozen) < sum(sizes.values())
            else frozen
        )

    def _fitting(self, make_plan: Callable[[], SitePlan], what: str) -> SitePlan:
        """Returns a plan that fits, if need be after the other models have given way. Raises otherwise."""
        plan = make_plan()
        if self.planner.shortage(plan.needed_bytes, what) and self._others():
            for other in self._others():
                other._give_way()
            plan = make_plan()
        what += ", even with streaming" * any(plan.streamed)
        if error := self.planner.shortage(plan.needed_bytes, what):
            raise error
        return plan

    def _assign(self, costs: LayerCosts, plan: SitePlan, trains: bool = True) -> None:
        """A tied weight goes to the script if one of its layers is there, and else to the first one."""
        chosen: dict[int, Move] = {}
        for weights, site in zip(costs.weights, plan.sites, strict=True):
            for each in weights:
                if id(each) not in chosen or site is self.fleet.home:
                    chosen[id(each)] = Move(each, site)
        self._sites |= chosen
        self.layer_names = list(zip(plan.sites, costs.names, strict=True))
        self.streamed.choose(costs.weights, plan.streamed, self._streamable(chosen, trains))

    def refresh(self, trains: bool = False) -> None:
        """Places new weights, and those that the script has replaced or that a lost worker held."""
        fleet, model = self.fleet, self._model()
        if model is None:
            return
        fleet.notice_losses()
        if self._live != fleet.live_sites:
            self._place_after_loss(model)
        if trains and self._cannot_train():
            before = self._sites, self._needed, self.layer_names, copy.copy(self.streamed)
            try:
                self._place_by_structure(model, trains=True)
            except Error:  # the script may go on with fewer trained weights
                self._sites, self._needed, self.layer_names, self.streamed = before
                raise
        moves.move_accumulators(fleet)
        self._apply(model)
        if trains and not self._has_checked_room:
            self._check_room_to_save()
        if torch.is_grad_enabled():
            trained = (tensor for tensor, _ in self._sites.values() if tensor.requires_grad)
            self._versions = {id(each): _torch.version(each) for each in trained}

    def _check_room_to_save(self) -> None:
        if trained := sum(size for site, size in self.trained_bytes().items() if site.link):
            self._has_checked_room = True
            check_room_to_save(_SAVED_COPIES * trained)

    def _cannot_train(self) -> bool:
        """Whether a streamed weight is trained, or the sites lack even the room for the gradients."""
        trained = [tensor for tensor, _ in self._sites.values() if tensor.requires_grad]
        is_too_large = 2 * sum(map(size_of, trained)) > sum(self.planner.memory_bytes.values())
        return is_too_large or any(each in self.streamed for each in trained)

    def _place_after_loss(self, model: Module) -> None:
        for tensor, _ in self._sites.values():
            if isinstance(tensor, Handle):
                tensor.held.check()
        costs, before = self._costs, self._sites
        self._needed = Counter()
        if costs is None or not before.keys() >= {id(each) for layer in costs.weights for each in layer}:
            self._place_by_structure(model)
        else:
            self._sites = {key: each for key, each in before.items() if not each.site.is_lost}
            self._assign(costs, self._best_plan(costs))
        self._live = self.fleet.live_sites

    def _plan_for(self, costs: LayerCosts, sites: list[Site] | None = None) -> SitePlan:
        weights = [each for layer in costs.weights for each in layer]
        limits = self.streamed.resident_limits([each for each in weights if not each.requires_grad])
        return self.planner.plan(costs, self.taken_beside(weights), self._given, sites, (), limits)

    def _best_plan(self, costs: LayerCosts) -> SitePlan:
        return self._fitting(lambda: self._plan_for(costs), "training")

    def _apply(self, model: Module) -> None:
        fleet, sites = self.fleet, dict[int, Move]()
        self._inherit(model, fleet.home, sites)
        self._sites = sites
        self.streamed.keep(each.tensor for each in sites.values())
        self._note_training()
        self.keeps_trained = self._should_keep_trained()
        wanted = [
            Move(t, fleet.home if self.keeps_trained and self._is_trained(t) and s.link else s)
            for t, s in sites.values()
            if s.link or not fleet.gpus or t not in self.streamed
        ]
        if fleet.gpus:
            self._move_small_buffers(model)
        behind = (t for t, s in sites.values() if fleet.gpus and t in self.streamed and not s.link)
        if leaving := [(each, _HOST) for each in behind if isinstance(each, Handle) or not each.is_cpu]:
            moves.move_to_devices(leaving)
            _follow_codes(model)
            fleet.epoch += 1
        changes = [each for each in wanted if not self._is_at(*each)]
        if changes:
            for tensor in moves.move(fleet, changes):
                if not self._pinned:
                    warn(
                        "millrace: some weights stay in the script's memory and are copied in every call, "
                        "because a larger tensor or a NumPy array shares that memory"
                    )
                self._pinned.add(_torch.storage_id(tensor))
            _follow_codes(model)
            fleet.epoch += 1
        self._announce_targets(model)
        for tensor, site in sites.values():
            if isinstance(tensor, Handle):
                held = tensor.held
                held.is_weight, held.is_streamed, held.leader = True, tensor in self.streamed, None
                held.is_frozen = held.is_streamed or not self._is_trained(tensor)
            elif site.link is not None:
                copied_weights[tensor.untyped_storage()] = site
            elif copied_weights:
                copied_weights.pop(tensor.untyped_storage(), None)

    def _announce_targets(self, model: Module | None) -> None:
        """Tells the converter on which device each weight's layer computes. None withdraws that."""
        while self._announced:
            placed_targets.pop(self._announced.pop(), None)
        home = self.fleet.home.device
        if model is None or all(site.device.type == "cpu" for site in self.fleet.sites):
            return
        for each in (*model.parameters(), *model.buffers()):
            if (site := self.site_of_weight(each)) is None:
                continue
            real = in_script = Target(site.device)
            if site.link is not None:  # the index of another process's GPU means nothing here
                device = home if home.type == site.device.type else torch.device(site.device.type, 0)
                capability = site.capability if site.capability != self.fleet.home.capability else ()
                real, in_script = (
                    Target(_HOST if site.device.type == "cpu" else device, capability),
                    Target(home),
                )
            for tensor in {id(own): own for own in (each, codes_of(each))}.values():
                placed_targets[id(tensor)] = PlacedTarget(tensor, real, in_script)
                self._announced.append(id(tensor))

    def _move_small_buffers(self, model: Module) -> None:
        """Puts the buffers that have no site beside their module's weights, or else on a GPU."""
        for module in model.modules():
            for each in _torch.buffers(module).values():
                if each is not None and id(each) not in self._sites and moves.can_move(each):
                    site = self.site_of_module(module) or site_of(each, self.fleet)
                    device = self.fleet.home.device if site.link else site.device
                    if each.device != device and not isinstance(each, Handle):
                        moves.move_to_devices([(each, device)])

    def _is_at(self, tensor: Tensor, site: Site) -> bool:
        if isinstance(tensor, Handle):
            return tensor.held.site is site and site.link is not None
        return (site.link is None and tensor.device == site.device) or _torch.storage_id(
            tensor
        ) in self._pinned

    def _inherit(self, module: Module, outer: Site, sites: dict[int, Move]) -> None:
        """Collects the weights' sites. A new weight, such as an adapter, joins the nearest known one."""
        own = own_weights(module)
        children = list(module.children())
        near = [*own, *(each for child in children for each in own_weights(child))] if children else own
        site = next((self._sites[id(each)].site for each in near if id(each) in self._sites), outer)
        for each in own:
            sites.setdefault(id(each), self._sites.get(id(each)) or Move(each, site))
        for child in children:
            self._inherit(child, site, sites)

    def _should_keep_trained(self) -> bool:
        if self._mode != "auto":
            return self._mode == "script"
        return self._are_few_trained() and not self.is_copying_slow

    def _are_few_trained(self) -> bool:
        """Whether the workers' layers have frozen weights, and no more trained ones than those."""
        sizes = Counter[bool]()
        for tensor, site in self._sites.values():
            sizes[self._is_trained(tensor)] += size_of(tensor) if site.link else 0
        return sizes[True] <= sizes[False] > 0

    def site_of_weight(self, tensor: Tensor) -> Site | None:
        """Returns the site of the layers that read it, or None if it is not one of the model's weights."""
        known = self._sites.get(id(codes_of(tensor)))
        return None if known is None else known.site

    def trained_bytes(self) -> Counter[Site]:
        """Returns the bytes of the trained weights by the site that holds them."""
        found = Counter[Site]()
        for tensor, site in self._sites.values():
            found[self.fleet.home if self.keeps_trained else site] += size_of(tensor) * tensor.requires_grad
        return found

    def site_of_module(self, module: Module) -> Site | None:
        return next(filter(None, map(self.site_of_weight, module.parameters())), None)

    def may_review(self, weights: Iterable[Tensor]) -> bool:
        """Whether a training call that reads these weights may decide the placement: they are most."""
        total = sum(size_of(each.tensor) for each in self._sites.values())
        is_most = 2 * sum(size_of(each) for each in weights if id(each) in self._sites) > total
        return is_most and self._overrule is None

    def wants_review(self, weights: Iterable[Tensor]) -> bool:
        return (self._reviewed is None or not self._reviewed >= self._trained()) and self.may_review(weights)

    def review(self, costs: LayerCosts, sites: list[Site], given: Mapping[str, object]) -> None:
        """Plans for a profiled training call whose layers are at ``sites``, and moves what is worth it."""
        model = self._model()
        assert model is not None
        own = [[each for each in layer if id(each) in self._sites] for layer in costs.weights]
        self._costs, self._given = replace(costs, weights=own), given
        self._warn_of_other_models()
        plan = self._best_plan(self._costs)
        stays = len(self.fleet.gpus) > 1
        if stays or any(isinstance(each, Handle) and each.held.number for each, _ in self._sites.values()):
            now = self._plan_for(self._costs, sites)
            fits = not self.planner.shortage(now.needed_bytes, "") and any(now.streamed) <= any(plan.streamed)
            plan = now if fits and (stays or plan.step_s >= _WORTH_MOVING * now.step_s) else plan
        self._assign(self._costs, plan)
        self.is_copying_slow = False
        if self._mode == "auto" and self._should_keep_trained():
            self.is_copying_slow = self._copying_s() > _COPYING_SHARE * plan.step_s
        self._apply(model)
        self._reviewed = self._trained()

    def _copying_s(self) -> float:
        trained = (each for each in self._sites.values() if each.tensor.requires_grad and each.site.link)
        rates = (
            (each, self.planner.link(self.fleet.home, each.site)["bandwidth_bytes_per_s"]) for each in trained
        )
        return sum(2 * size_of(each.tensor) / rate for each, rate in rates)

    def _warn_of_other_models(self) -> None:
        """Warns if models without a placement take much of the script's memory."""
        home, memory = self.fleet.home, self.planner.memory_bytes
        if self._reviewed is not None:
            return
        placed = {key for each in (self, *self._others()) for key in each._sites}
        found = (
            each
            for each in moves.plain_tensors()
            if type(each) is torch.nn.Parameter and id(each) not in placed
        )
        foreign = {
            _torch.storage_id(each): size_of(each)
            for each in found
            if each.device == home.device and _torch.has_storage(each)
        }
        own = {_torch.storage_id(each.tensor) for each in self._sites.values()}
        size = sum(size for key, size in foreign.items() if key not in own)
        if size > _LARGE_SHARE * memory[home]:
            warn(
                f"millrace: another model, such as a reference, takes {byte_count(size)} of the "
                f"{byte_count(memory[home])} on {home.name}; pass it to millrace.parallelize too"
            )

    def upload(self, progress: Progress) -> None:
        """Sends the weights that the workers lack."""
        handles = (each.tensor for each in self._sites.values() if isinstance(each.tensor, Handle))
        upload((each.held for each in handles), progress)

    def _with_origins(self, module: Module, outer: torch.device) -> Iterator[tuple[Tensor, torch.device]]:
        """Yields each tensor with the device that its module had at first, or else with its parent's."""
        device = self._origins.get(module, outer)
        for each in filter(
            moves.can_move, map(codes_of, (*module.parameters(False), *module.buffers(False)))
        ):
            yield each, device
        for child in module.children():
            yield from self._with_origins(child, device)

    def release(self) -> None:
        """Brings back the weights and what follows them. The last model brings back all handles."""
        fleet, model = self.fleet, self._model()
        others = {key for other in self._others() for key in other._sites}
        if model is not None and fleet.gpus:
            pairs = self._with_origins(model, fleet.home.device)
            moves.move_to_devices([pair for pair in pairs if id(pair[0]) not in others])
        weights = (
            [each for each in weights_of(model) if isinstance(each, Handle)] if model is not None else []
        )
        moves.move(fleet, [Move(each, fleet.home) for each in weights if id(each) not in others])
        if model is not None:
            _follow_codes(model)
        for storage in () if self._others() else storages_of(fleet):
            if not storage.is_lost:
                storage.move(fleet.home)

    def close(self) -> bool:
        """Returns whether this was the fleet's last placement."""
        _placements.discard(self)
        self._sites, self._costs = {}, None
        self._announce_targets(None)
        self.streamed.keep(())
        if is_last := not self._others():
            forget_copies(self.fleet)
        return is_last
