"""Transitions between gradient exchange and local steps. All ranks make them at the same step boundary.

Starting local steps sends nothing, because the replicas are equal. Changing their settings sends nothing either.
Ending them takes a final round, merges the optimizer states and applies the residuals (`every.merge_optimizers`).

Sync rounds borrow the idle communicators and threads of `CompressedSync`, which keeps its gradient residuals meanwhile.
"""

from __future__ import annotations

from torch.optim import Optimizer

from trainingkit.core.errors import StepError
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.auto.released_levels import is_released
from trainingkit.sync.compressed import CompressedSync
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.every import EverySpec
from trainingkit.sync.every.build import assemble_sync, trainable_by_name
from trainingkit.sync.every.local_steps import LocalStepsSync
from trainingkit.sync.every.merge_optimizers import gather_summaries, merged_entries
from trainingkit.sync.every.no_sync import enable_gradient_sync
from trainingkit.sync.reducer import ddp_process_group


class Transitions:
    """Switches one model between modes. Rounds cover the parameters that were trainable at construction."""

    def __init__(self, gradients: CompressedSync, optimizer: Optimizer) -> None:
        self._gradients = gradients
        self._ddp = gradients.ddp
        self._optimizer = optimizer
        self._named = trainable_by_name(self._ddp.module)

    def check(self) -> None:
        """Check that the optimizer states so far could be merged. All ranks must call this before local steps.

        Raises:
            StepError: On every rank, if the states cannot be merged.
            PeerLost: If another rank has failed.
        """
        with detect_lost_peers():
            merged_entries(gather_summaries(self._optimizer, ddp_process_group(self._ddp)))

    def refusal(self) -> str:
        """Return the reason why local steps are not possible, or "". All ranks must call this."""
        try:
            self.check()
        except StepError as error:
            why = f"{error.problem.removesuffix('.')} ({error.field}: {error.found})"
            return f"no local steps in this run, because the optimizer states could not be merged afterwards. {why}"
        return ""

    def start_local_steps(self, spec: EverySpec) -> LocalStepsSync:
        """Start local steps from the next step."""
        rounds = assemble_sync(
            self._ddp,
            self._named,
            self._optimizer,
            spec,
            self._gradients.wire(str(spec.codec)),
            ranks=ddp_process_group(self._ddp).size(),
            bucket_bytes=int(self._ddp.bucket_bytes_cap),
        )
        rounds.weight = self._gradients.weight
        rounds.adopt()
        return rounds

    def change(self, old: LocalStepsSync, spec: EverySpec) -> LocalStepsSync:
        """Continue with new settings and the same residuals. The next round includes the steps since the last one.

        The levels of version 0.1 end with a round of their own instead, as replays of its runs require.
        """
        every = old.spec.every
        settles = is_released(Level(str(old.spec.codec), every=every.steps, tau=every.tau))
        if settles:
            with detect_lost_peers():
                old.settle()
        new = self.start_local_steps(spec)
        with detect_lost_peers():
            new.load_state_dict(old.state_views())
        if settles:
            new.adopt()
        new.steps = 0 if settles else min(old.steps % every.steps, spec.every.steps - 1)
        return new

    def end_local_steps(self, rounds: LocalStepsSync) -> None:
        """End local steps, and exchange gradients from the next step.

        Raises:
            StepError: On every rank, if the optimizer states cannot be merged. Local steps then stay active.
            PeerLost: If another rank has failed.
        """
        rounds.join(ddp_process_group(self._ddp), next(self._ddp.parameters()).device)
        enable_gradient_sync(self._ddp)
        self._gradients.rejoin()
