"""The variables that a script's loss changes are found, restored, and carried to another process."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from trainingkit.core.errors import StepError
from trainingkit.integrations.unchanged import user_state
from trainingkit.integrations.unchanged.user_code import UserCode
from trainingkit.integrations.unchanged.user_state import UserState

STATEFUL_LOSSES = {
    "global": "count = 0\ndef loss():\n global count\n count += 1\n return count",
    "closure": "def make():\n n = 0\n def loss():\n  nonlocal n\n  n += 1\n  return n\n return loss\nloss = make()",
    "helper": "seen = []\ndef note(): seen.append(1)\ndef loss():\n note()\n return len(seen)",
    "nested": "sums = collections.defaultdict(list)\ndef loss():\n sums['a'].append(2)\n return sum(sums['a'])",
    "deque": "last = collections.deque([1], 2)\ndef loss():\n last.append(sum(last))\n return sum(last)",
    "tensor": "queue = torch.ones(3)\ndef loss():\n queue[0] += 1\n return queue.sum().item()",
    "array": "counts = numpy.ones(3)\ndef loss():\n counts[1] *= 2\n return counts.sum()",
    "class": "class Loss:\n n = 0\n def __call__(self):\n  Loss.n += 1\n  return self.n\nloss = Loss()",
    "slot": "class Count: __slots__ = ('n',)\nc = Count()\nc.n = 0\ndef loss():\n c.n += 1\n return c.n",
    "frozen parameter": "p = torch.nn.Parameter(torch.ones(1), False)\ndef loss():\n p[0] += 1\n return p.item()",
    "new attribute": "def loss():\n loss.n = getattr(loss, 'n', 0) + 1\n return loss.n",
}


def load(source):
    """Return the loss that a fresh run of a script defines, and its `UserState`."""
    script = {"__name__": "__main__"}
    exec(f"import collections, numpy, torch\n{source}", script)
    trainer = SimpleNamespace(
        model=torch.nn.Linear(1, 1),
        args=SimpleNamespace(device=torch.device("cpu")),
        callback_handler=SimpleNamespace(callbacks=[]),
        compute_loss_func=script["loss"],
    )
    return script["loss"], UserState(trainer, UserCode(trainer))


@pytest.mark.parametrize("source", STATEFUL_LOSSES.values(), ids=STATEFUL_LOSSES)
def test_checks_and_a_resume_leave_the_sequence_of_losses_unchanged(source):
    undisturbed, _ = load(source)
    loss, state = load(source)
    for _ in range(3):
        state.back_up()
        loss()
        assert state.find_changes()
        state.restore()
        assert not state.find_changes()
        assert loss() == undisturbed()

    resumed_loss, resumed_state = load(source)
    assert resumed_state.load_state_dict(state.state_dict()) == []
    assert [resumed_loss(), resumed_loss()] == [undisturbed(), undisturbed()]


def test_variables_are_searched_again_only_after_a_change():
    loss, state = load("def loss():\n if hasattr(loss, 'seen'):\n  loss.seen.append(1)")
    with mock.patch.object(UserState, "_search", autospec=True, side_effect=UserState._search) as search:
        state.back_up()
        assert not search.called
        loss.seen = []  # A callback may do this between two steps.
        state.back_up()
    loss()
    state.restore()
    assert loss.seen == []


def test_constants_are_not_stored():
    loss, state = load("weights = {'classes': torch.ones(3)}\ndef loss(): return weights['classes'].sum()")
    loss()

    assert state.state_dict() == {}
    assert not state.side_effect


def test_hooks_are_a_side_effect_unless_their_function_is_known_to_be_harmless(monkeypatch):
    source = "def install(layer): layer.register_forward_hook(print)\ndef loss(): install(torch.nn.ReLU())"
    assert load(source)[1].side_effect == "registers hooks"
    monkeypatch.setattr(user_state, "HARMLESS_FUNCTIONS", {("__main__", "install")})
    assert not load(source)[1].side_effect


def test_a_variable_that_is_too_large_is_named(monkeypatch):
    monkeypatch.setattr(user_state, "MAX_COPIED_BYTES", 4)
    monkeypatch.setattr(user_state, "MAX_SHARED_BYTES", 4)
    loss, state = load(STATEFUL_LOSSES["tensor"])
    loss()

    assert load(STATEFUL_LOSSES["tensor"])[1].load_state_dict(state.state_dict()) == ["__main__/queue"]
    with pytest.raises(StepError, match="`queue`"):
        state.restore()


@pytest.mark.parametrize(
    ("source", "is_harmless"),
    [
        ("def hook(module, input, output):\n 'For checkpointing.'\n output.requires_grad_(True)", True),
        ("hook = lambda _, __, out: out.requires_grad_()", True),
        ("def hook(m, i, o):\n o.requires_grad = True\n return o", True),
        ("def hook(m, i, o): o.requires_grad_(False)", False),
        ("def hook(output, i, o): output.requires_grad_(True)", False),
        ("def hook(m, i, o): return o.detach().requires_grad_(True)", False),
        ("def hook(m, i, o): m.last = o.requires_grad_(True)", False),
    ],
)
def test_a_hook_that_only_sets_requires_grad_is_not_user_code(source, is_harmless):
    script = {"__name__": "__main__"}
    exec(source, script)
    model = torch.nn.Sequential(torch.nn.Linear(1, 1))
    model[0].register_forward_hook(script["hook"])
    code = UserCode(SimpleNamespace(model=model, callback_handler=SimpleNamespace(callbacks=[])))
    assert code.takes_part != is_harmless
