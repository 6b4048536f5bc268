"""Adapt the parts of the training state that depend on the number of workers."""

from __future__ import annotations

from trainingkit.config.recipe import Recipe
from trainingkit.sync.every import parse_every, takes_local_steps
from trainingkit.sync.section import AUTO_ISLANDS, NO_ISLANDS
from trainingkit.trainer.balance.build import make_balance, ranks_that_may_idle
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.loop.rng import random_state
from trainingkit.trainer.membership.merge import Merged
from trainingkit.trainer.membership.replica import Replica
from trainingkit.trainer.setup.epochs import with_total_steps
from trainingkit.trainer.setup.runtime import Handover
from trainingkit.trainer.setup.session import Session


def resize_state(
    replica: Replica, merged: Merged, session: Session, events: Dispatcher, *, was_current: bool
) -> Handover:
    """Recount the run's steps, restart load balancing, and return what the new runtime takes over.

    All members must call this after `merge`.

    Args:
        was_current: Whether this worker was training with the others before the change.
    """
    state, extras, ranks = replica.state, merged.lead["extras"], session.world_size
    if isinstance(state.config, Recipe) and state.config.run.epochs is not None and state.data is not None:
        state.config = with_total_steps(state.config, state.data, session, step=state.step if was_current else -1)
    may_idle = ranks_that_may_idle(state.model, ranks, is_script=state.data is None, policy=state.compute.policy)
    balance = make_balance(session, state.config, events.defer, may_idle=may_idle)
    as_local_steps = _loads_local_steps(state.config.sync.codec, ranks)
    sync_state = replica.sync_state(ranks, steps_ahead=merged.steps_ahead, as_local_steps=as_local_steps)
    balance.beginning_s, state.balance = state.balance.beginning_s, balance
    probes = state.config.sync.islands != NO_ISLANDS and (extras["has_islands"] or ranks > extras["world_size"])
    return Handover(sync_state, 0.0, random_state(), extras["checkpointer"], AUTO_ISLANDS if probes else NO_ISLANDS)


def _loads_local_steps(codec: str, ranks: int) -> bool:
    """Return whether the new synchronizer can load a state of local steps. One rank needs it only for an outer step."""
    return ranks > 1 or (takes_local_steps(codec) and not parse_every(codec).every.is_mean)
