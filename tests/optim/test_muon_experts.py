"""Muon updates each matrix of stacked experts as it would update that matrix in a dense layer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from muon_nets import muon
from torch import Tensor, nn

from trainingkit.optim import muon_update

EXPERTS, WIDTH, INNER = 3, 16, 24
Views = Callable[[Any], list[Tensor]]


def mixtral() -> nn.Module:
    from transformers import MixtralConfig
    from transformers.models.mixtral.modeling_mixtral import MixtralExperts

    return MixtralExperts(MixtralConfig(hidden_size=WIDTH, intermediate_size=INNER, num_local_experts=EXPERTS))


def gpt_oss() -> nn.Module:
    from transformers import GptOssConfig
    from transformers.models.gpt_oss.modeling_gpt_oss import GptOssExperts

    return GptOssExperts(GptOssConfig(hidden_size=WIDTH, intermediate_size=INNER, num_local_experts=EXPERTS))


def llama4() -> nn.Module:
    from transformers import Llama4TextConfig
    from transformers.models.llama4.modeling_llama4 import Llama4TextExperts

    return Llama4TextExperts(Llama4TextConfig(hidden_size=WIDTH, intermediate_size=INNER, num_local_experts=EXPERTS))


def dbrx() -> nn.Module:
    from transformers.models.dbrx.configuration_dbrx import DbrxFFNConfig
    from transformers.models.dbrx.modeling_dbrx import DbrxExpertGLU

    return DbrxExpertGLU(DbrxFFNConfig(hidden_size=WIDTH, ffn_hidden_size=INNER, moe_num_experts=EXPERTS))


FAMILIES: dict[str, tuple[Callable[[], nn.Module], Views]] = {
    "mixtral": (mixtral, lambda w: [*w["gate_up_proj"][:, :INNER], *w["gate_up_proj"][:, INNER:], *w["down_proj"]]),
    "gpt_oss": (
        gpt_oss,
        lambda w: [*w["gate_up_proj"][..., ::2].mT, *w["gate_up_proj"][..., 1::2].mT, *w["down_proj"].mT],
    ),
    "llama4": (
        llama4,
        lambda w: [*w["gate_up_proj"][..., :INNER].mT, *w["gate_up_proj"][..., INNER:].mT, *w["down_proj"].mT],
    ),
    "dbrx": (dbrx, lambda w: [*w["w1"].split(INNER), *w["v1"].split(INNER), *w["w2"].T.split(INNER, dim=1)]),
}
"""Each family's experts, and the [out, in] matrices of gate, up and down as its forward pass reads them."""


def random_experts(family: str) -> nn.Module:
    torch.manual_seed(0)
    experts = FAMILIES[family][0]()
    for parameter in experts.parameters():
        nn.init.normal_(parameter, std=0.02)
    return experts


def relative_error(
    family: str, build_reference: Callable[[nn.Module], torch.optim.Optimizer], **settings: Any
) -> float:
    """Take three steps on the experts and on dense layers with the same matrices. Return the largest error."""
    experts = random_experts(family)
    views = FAMILIES[family][1]
    matrices = views({name: each.detach() for name, each in experts.named_parameters()})
    start = [matrix.clone() for matrix in matrices]
    dense: Any = nn.ModuleList(nn.Linear(1, 1, bias=False) for _ in matrices)
    for layer, matrix in zip(dense, matrices, strict=True):
        layer.weight = nn.Parameter(matrix.clone(memory_format=torch.contiguous_format))
    optimizers = [muon(experts, **settings), build_reference(dense)]
    for _ in range(3):
        for parameter in experts.parameters():
            parameter.grad = torch.randn_like(parameter)
        gradients = views({name: each.grad for name, each in experts.named_parameters()})
        for index, (layer, gradient) in enumerate(zip(dense, gradients, strict=True)):
            layer.weight.grad = gradient.mul_(2.0**index).contiguous()  # Each matrix is normalized on its own.
        for optimizer in optimizers:
            optimizer.step()
    return max(
        float((matrix - layer.weight.detach()).norm() / (matrix - before).norm())
        for matrix, layer, before in zip(matrices, dense, start, strict=True)
    )


@pytest.mark.parametrize("family", FAMILIES)
def test_experts_match_torch_muon_on_separate_matrices(family: str) -> None:
    def torch_muon(dense: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.Muon(dense.parameters(), lr=0.02, weight_decay=0.1)

    assert relative_error(family, torch_muon) < 0.06  # Both iterate in bf16.


@pytest.mark.parametrize("settings", [{}, {"ns_polynomials": "polar_express", "ns_steps": 3}, {"block_rows": 16}])
def test_experts_match_dense_layers_in_fp32(settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    def dense_muon(dense: nn.Module) -> torch.optim.Optimizer:
        return muon(nn.Sequential(dense, nn.Linear(1, 1)), ns_form="gram", **settings)  # The last layer is the head.

    monkeypatch.setattr(muon_update, "BATCH_ELEMENTS", 2 * WIDTH * INNER)
    assert relative_error("gpt_oss", dense_muon, ns_form="gram", **settings) < 1e-3


def test_expert_without_tokens_only_decays() -> None:
    experts = random_experts("mixtral")
    before = [parameter.detach().clone() for parameter in experts.parameters()]
    for parameter in experts.parameters():
        parameter.grad = torch.randn_like(parameter).index_fill_(0, torch.tensor(1), 0.0)
    muon(experts, muon_lr=0.5, weight_decay=0.5).step()
    for parameter, start in zip(experts.parameters(), before, strict=True):
        assert torch.equal(parameter[1], 0.75 * start[1])
