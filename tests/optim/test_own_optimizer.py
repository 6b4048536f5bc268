"""`trainingkit.muon` matches the recipe's optimizer, and an optimizer that does not fit the model is reported."""

from __future__ import annotations

import inspect

import pytest
import torch
from muon_nets import HIDDEN, TokenNet, bits, make, put_gradients, state_bits
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Pool
from trainingkit.core.errors import ConfigError
from trainingkit.optim.check_optimizer import check_optimizer, describe_missing_parameters
from trainingkit.optim.optimizers import MuonSection


@pytest.mark.parametrize("kind", HIDDEN)
@pytest.mark.parametrize("settings", [{}, {"muon_lr": 0.1, "weight_decay": 0.5, "momentum": 0.5, "block_rows": 16}])
def test_muon_factory_matches_recipe_updates(kind: str, settings: dict[str, float]) -> None:
    model, twin = make(kind), make(kind)
    optimizer, recipes = tk.muon(model, **settings), MuonSection(**settings).build(twin)
    before = bits(model)
    for step in range(3):
        for net, stepped in ((model, optimizer), (twin, recipes)):
            put_gradients(net, step)
            stepped.step()
    assert state_bits(model, optimizer) == state_bits(twin, recipes)
    assert bits(model) != before


def test_muon_factory_has_the_recipe_defaults() -> None:
    given = {name: p.default for name, p in inspect.signature(tk.muon).parameters.items() if p.default is not p.empty}
    assert given == {name: MuonSection.model_fields[name].default for name in ("lr", "muon_lr")}


def test_misspelled_setting_gets_a_suggestion() -> None:
    with pytest.raises(ConfigError) as caught:
        tk.muon(TokenNet(), muon_rl=0.1)
    assert "field:     muon_rl" in str(caught.value) and "Did you mean 'muon_lr'?" in str(caught.value)


class NamedHead(TokenNet):
    """Declares an output head that is not the model's last linear layer."""

    def get_output_embeddings(self) -> nn.Module:
        return self.up


def list_param_groups(context: Context, wrapped: bool) -> list[list[int]]:
    """Return the parameter indices in each group of `tk.muon`, optionally for a model wrapped in DDP."""
    model = NamedHead()
    places = {id(parameter): place for place, parameter in enumerate(model.parameters())}
    optimizer = tk.muon(DistributedDataParallel(model) if wrapped else model)
    return [[places[id(parameter)] for parameter in group["params"]] for group in optimizer.param_groups]


def test_ddp_wrapper_does_not_change_parameter_groups(pool: Pool) -> None:
    assert pool.run(list_param_groups, 2, True) == pool.run(list_param_groups, 2, False)


def test_non_optimizer_is_refused_with_advice_on_combining_two() -> None:
    model = TokenNet()
    pair = (torch.optim.Muon([model.up.weight]), torch.optim.AdamW([model.head.weight]))
    for given, found in ((pair, "tuple of Muon, AdamW"), ([], "list of nothing"), (None, "NoneType")):
        with pytest.raises(ConfigError) as caught:
            check_optimizer(given)
        text = str(caught.value)
        assert f"field:     optimizer\n  found:     {found}\n" in text
        assert "next step: Pass a single optimizer. To combine Muon with AdamW, use trainingkit.muon(model)." in text
    check_optimizer(pair[0])


@pytest.mark.parametrize("scheduled", [False, True])
def test_attach_refuses_lbfgs_before_creating_a_run(tmp_path, scheduled: bool) -> None:
    model = TokenNet()
    optimizer = torch.optim.LBFGS(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1) if scheduled else None  # It wraps `step`.
    with pytest.raises(ConfigError, match=r"(?s)require a closure.*LBFGS"):
        tk.attach(model, optimizer, {"run": {"folder": str(tmp_path / "run")}}, scheduler=scheduler)
    assert not (tmp_path / "run").exists()


def test_parameters_missing_from_the_optimizer_are_reported() -> None:
    model = TokenNet()
    assert describe_missing_parameters(model, tk.muon(model)) is None
    some = torch.optim.SGD([model.up.weight, model.down.weight])
    text = describe_missing_parameters(model, some)
    assert text is not None
    assert "does not hold 6 of 8 trainable parameters" in text
    assert "embed.weight, up.bias, norm.weight and 3 more." in text
    model.requires_grad_(False).down.requires_grad_(True)
    assert describe_missing_parameters(model, some) is None, "what is frozen needs no optimizer"
