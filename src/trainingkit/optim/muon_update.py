"""The Muon update: apply momentum, orthogonalize each matrix approximately, and scale the learning rate by its shape.

The Newton-Schulz iteration approximates U V^T of a matrix U S V^T without an SVD. An iteration multiplies X [r, n],
r <= n, by a polynomial of its Gram matrix:

    G = X X^T,  P = a I + b G + c G^2,  X <- P X

The polynomials commute, so the iterations can also run on the [r, r] Gram matrices alone, and X is multiplied only
once, by the product of the polynomials (J. Zhang et al., "Gram Newton-Schulz", 2026):

    Q <- P Q,  G <- P G P,  and after k iterations  X <- Q X

A matrix is orthogonalized in one of three ways:

- As a whole, iterated in bf16, in k (4 r^2 n + 2 r^3) FLOPs. This is bitwise equal to torch's Muon.
- As a whole, through its Gram matrix (`ns_form = "gram"`), in 4 r^2 n + 2 r^3 (4 k - 3) FLOPs. That is fewer for
  elongated matrices, and faster for any shape on CPUs without bf16 instructions. But it squares the condition number:
  zero eigenvalues of G are rounded to small numbers, which grow twelvefold in every iteration. This form therefore
  computes in fp32 (on a GPU without TF32, which is torch's default), and recomputes G from X every few iterations.
- In independent blocks of `block_rows` rows. This is cheap enough for small batches (A. Khaled et al.,
  "MuonBP: Faster Muon via Block-Periodic Orthogonalization", 2025, here without its periodic full update).

With `ns_polynomials = "polar_express"`, each iteration has its own coefficients (N. Amsel et al., "The Polar Express",
2025), so that three iterations suffice. Matrices of equal shape are then stacked and share each matmul. The default
does not stack them, because a batched matmul may round differently from torch's Muon.

Stacked experts always share each matmul. Expert parallelism and FSDP give a rank whole experts, which it orthogonalizes
without communication.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from trainingkit.models.parameters import parameter_of
from trainingkit.optim.matrix_layout import PLAIN, ExpertLayout, Layout, MatrixLayout
from trainingkit.optim.sharded_matrices import ShardLayout, apply_on_owners, is_dtensor, local_tensor, shard_layout

Coefficients = tuple[float, float, float]
ITERATIONS_PER_GRAM = 5
"""Iterations per Gram matrix. With twice as many, fp32 rounding errors would dominate the result."""
POLAR_EXPRESS = (
    (1.0, (8.287212, -23.595887, 17.300387)),
    (1.991713, (4.107059, -2.947850, 0.544843)),
    (1.965966, (3.948691, -2.908902, 0.551819)),
    (1.865724, (3.318420, -2.488488, 0.510049)),
    (1.560417, (2.300652, -1.668904, 0.418807)),
)
"""The paper's polynomials, each after the largest singular value that it accepts. The last returns 1 +- 0.124."""
CONVERGENT_POLYNOMIAL = (1.875, -1.25, 0.375)
ROUNDING_MARGIN = 1.02
"""Each input is divided by this, since a singular value that is rounded beyond a polynomial's range would diverge."""

Group = Mapping[str, Any]
MOMENTUM = "momentum_buffer"
"""The state key of the momentum buffer, as in torch's Muon."""
LR_FACTORS: dict[str | None, Callable[[int, int], float]] = {
    None: lambda rows, columns: math.sqrt(max(1.0, rows / columns)),
    "original": lambda rows, columns: math.sqrt(max(1.0, rows / columns)),
    "match_rms_adamw": lambda rows, columns: 0.2 * math.sqrt(max(rows, columns)),
}
"""Learning rate factors by the shape of the orthogonalized matrix, as in torch's `adjust_lr_fn`."""
BATCH_ELEMENTS = 1 << 24
"""Elements that a rank orthogonalizes at once, which bounds temporary memory. A larger weight is not split."""


def step(
    group: Group,
    parameters: Sequence[Tensor],
    state: Mapping[Tensor, dict[str, Any]],
    layouts: Mapping[Tensor, Layout],
) -> None:
    """Apply one update in place.

    Args:
        group: The settings of torch's Muon, plus `block_rows`, `ns_form` and `ns_polynomials`.
        parameters: Parameters with gradients. If they are sharded, every rank with a shard must pass the same ones.
        state: The state of each parameter. A missing momentum buffer is created.
        layouts: The layouts of the weights that are not plain [out, in] matrices.
    """
    for members, shardings in _batches(parameters, layouts):
        weight_layouts = [layouts.get(parameter_of(parameter), PLAIN) for parameter in members]
        parts = [
            _update_momentum(parameter, state[parameter], group, sharding, layout)
            for parameter, sharding, layout in zip(members, shardings, weight_layouts, strict=True)
        ]
        with torch.autocast(parts[0].device.type, enabled=False):
            updates = _orthogonalize_shards(parts, shardings, weight_layouts, group)
        for parameter, update, layout in zip(members, updates, weight_layouts, strict=True):
            _apply_update(parameter, update, layout.shape(parameter_of(parameter).shape), group)


def matrix_sharding(parameter: Tensor, layouts: Mapping[Tensor, Layout]) -> ShardLayout | None:
    """Return how the matrices in a parameter are sharded, or None if this rank has whole ones. See `shard_layout`."""
    is_stack = parameter.dim() == 3 and isinstance(layouts.get(parameter_of(parameter)), ExpertLayout)
    return shard_layout(parameter, is_stack=is_stack)


def _batches(
    parameters: Sequence[Tensor], layouts: Mapping[Tensor, Layout]
) -> Iterator[tuple[Sequence[Tensor], Sequence[ShardLayout | None]]]:
    """Group the weights that are orthogonalized together. Sharded weights are grouped by `_balanced_batches`."""
    sharded: dict[Any, tuple[list[Tensor], list[ShardLayout]]] = {}
    whole: list[Tensor] = []
    for parameter in parameters:
        sharding = matrix_sharding(parameter, layouts)
        if sharding is not None:
            members, shardings = sharded.setdefault(sharding.groups, ([], []))
            members.append(parameter)
            shardings.append(sharding)
            continue
        if whole and sum(each.numel() for each in whole) + parameter.numel() > BATCH_ELEMENTS:
            yield whole, [None] * len(whole)
            whole = []
        whole.append(parameter)
    if whole:
        yield whole, [None] * len(whole)
    for members, shardings in sharded.values():
        yield from _balanced_batches(members, shardings)


def _balanced_batches(
    parameters: Sequence[Tensor], shardings: Sequence[ShardLayout]
) -> Iterator[tuple[list[Tensor], list[ShardLayout]]]:
    """Batch sharded weights of similar shape, with an equal number per rank to balance the work."""
    ranks = math.prod(group.size() for group in shardings[0].groups)
    waiting: list[int] = []
    for index in sorted(range(len(shardings)), key=lambda index: shardings[index].full_shape):
        waiting.append(index)
        elements = sum(math.prod(shardings[each].full_shape) for each in waiting)
        if len(waiting) % ranks == 0 and elements >= BATCH_ELEMENTS * ranks:
            yield [parameters[each] for each in waiting], [shardings[each] for each in waiting]
            waiting = []
    if waiting:
        yield [parameters[each] for each in waiting], [shardings[each] for each in waiting]


def _orthogonalize_shards(
    parts: Sequence[Tensor],
    shardings: Sequence[ShardLayout | None],
    weight_layouts: Sequence[Layout],
    group: Group,
) -> Sequence[Tensor]:
    """Return this rank's shards of the orthogonalized updates."""
    sharded = [sharding for sharding in shardings if sharding is not None]
    if not sharded:
        return _orthogonalize_weights(parts, weight_layouts, group)
    in_fp32 = group.get("block_rows") is not None or group.get("ns_form") == "gram"

    def work(indices: Sequence[int], full_tensors: Sequence[Tensor]) -> Sequence[Tensor]:
        return _orthogonalize_weights(full_tensors, [weight_layouts[index] for index in indices], group)

    return apply_on_owners(parts, sharded, work, torch.float32 if in_fp32 else torch.bfloat16)


def _apply_update(parameter: Tensor, update: Tensor, shape: tuple[int, int], group: Group) -> None:
    """Apply weight decay, then the update with the learning rate for this shape."""
    (rows, columns), rate, local = shape, float(group["lr"]), local_tensor(parameter)
    rows = group["block_rows"] if splits_into_blocks(rows, columns, group.get("block_rows")) else rows
    local.mul_(1 - rate * group["weight_decay"])
    local.add_(update.reshape(local.shape), alpha=-rate * LR_FACTORS[group["adjust_lr_fn"]](rows, columns))


def splits_into_blocks(rows: int, columns: int, block: int | None) -> bool:
    """Return whether to split a matrix into row blocks, which needs `rows > block` and `columns >= block`."""
    return block is not None and rows > block and columns >= block


def _update_momentum(
    parameter: Tensor, state: dict[str, Any], group: Group, sharding: ShardLayout | None, layout: Layout
) -> Tensor:
    """Update this rank's shard of the momentum, with optional Nesterov look-ahead as in torch's Muon.

    A plain weight's momentum has shape [out, rest], as in torch. That of a DTensor or of stacked experts has the
    weight's shape at any world size, as torch.distributed.checkpoint requires.
    """
    assert parameter.grad is not None
    keeps_shape = isinstance(layout, ExpertLayout) or is_dtensor(parameter_of(parameter))
    gradient = parameter.grad if keeps_shape else parameter.grad.flatten(1)
    if MOMENTUM not in state:
        state[MOMENTUM] = torch.zeros_like(gradient)
    momentum, gradient = local_tensor(state[MOMENTUM]), local_tensor(gradient)
    if momentum.shape != gradient.shape:  # a convolution filter from a snapshot with different sharding
        whole = momentum if sharding is None else sharding.own_piece(momentum.view(sharding.full_shape))
        state[MOMENTUM] = momentum = whole.reshape(gradient.shape).clone()
    momentum.lerp_(gradient, 1 - group["momentum"])
    return gradient.lerp(momentum, group["momentum"]) if group["nesterov"] else momentum


def _orthogonalize_weights(updates: Sequence[Tensor], layouts: Sequence[Layout], group: Group) -> Sequence[Tensor]:
    """Orthogonalize every matrix in the unsharded updates."""
    results = dict[int, Tensor]()
    dense = dict[int, MatrixLayout]()
    for index, layout in enumerate(layouts):
        if isinstance(layout, ExpertLayout):
            results[index] = _orthogonalize_experts(updates[index], layout, group)
        else:
            dense[index] = layout
    of_dense = _orthogonalize_dense([updates[index] for index in dense], list(dense.values()), group)
    results.update(zip(dense, of_dense, strict=True))
    return [results[index] for index in range(len(updates))]


def _orthogonalize_experts(update: Tensor, layout: ExpertLayout, group: Group) -> Tensor:
    """Orthogonalize the matrices of stacked experts, in batches that bound the temporary memory."""
    if not update.numel():  # FSDP has more ranks than there are experts.
        return update
    stack = layout.stack(update)
    batches = stack.split(max(1, BATCH_ELEMENTS // stack[0].numel()))
    return layout.weight(torch.cat([_orthogonalize_stack(batch, group) for batch in batches]), update.shape)


def _orthogonalize_dense(updates: Sequence[Tensor], layouts: Sequence[MatrixLayout], group: Group) -> Sequence[Tensor]:
    split = [layout.matrices(update) for update, layout in zip(updates, layouts, strict=True)]
    orthogonalize = _orthogonalize_stacked if group.get("ns_polynomials") == "polar_express" else _orthogonalize
    results = iter(orthogonalize([matrix for matrices in split for matrix in matrices], group))
    return [
        layout.weight([next(results) for _ in matrices], update.shape)
        for update, layout, matrices in zip(updates, layouts, split, strict=True)
    ]


def _orthogonalize(matrices: Sequence[Tensor], group: Group) -> Sequence[Tensor]:
    """Orthogonalize matrices, batching those that use the same method and have the same height."""
    rows, settings = group.get("block_rows"), (group["ns_coefficients"], group["ns_steps"], group["eps"])
    batches: dict[int, list[int]] = {}
    results = dict[int, Tensor]()
    for index, matrix in enumerate(matrices):
        height, width = matrix.shape
        if rows is not None and splits_into_blocks(height, width, rows):
            batches.setdefault(-rows, []).append(index)
        elif group.get("ns_form") == "gram":
            batches.setdefault(min(matrix.shape), []).append(index)
        else:
            results[index] = orthogonalize_iterated(matrix, *settings)
    for height, indices in batches.items():
        wide = [matrices[index] if height < 0 else _transpose_if_tall(matrices[index]) for index in indices]
        stacks = orthogonalize_by_gram([_stack_row_blocks(matrix, abs(height)) for matrix in wide], *settings)
        for index, matrix, stack in zip(indices, wide, stacks, strict=True):
            whole = stack.flatten(0, 1)[: len(matrix)]
            results[index] = whole if whole.shape == matrices[index].shape else whole.T
    return [results[index] for index in range(len(matrices))]


def _orthogonalize_stacked(matrices: Sequence[Tensor], group: Group) -> Sequence[Tensor]:
    """Orthogonalize matrices with the Polar Express polynomials, in one stack per shape."""
    by_shape: dict[tuple[torch.Size, torch.device], list[int]] = {}
    for index, matrix in enumerate(matrices):
        by_shape.setdefault((matrix.shape, matrix.device), []).append(index)
    results = dict[int, Tensor]()
    for indices in by_shape.values():
        stack = torch.stack([matrices[index] for index in indices])
        results.update(zip(indices, _orthogonalize_stack(stack, group), strict=True))
    return [results[index] for index in range(len(matrices))]


def _orthogonalize_stack(stack: Tensor, group: Group) -> Tensor:
    """Normalize and orthogonalize each matrix of [count, rows, columns], with batched matmuls."""
    count, rows, columns = stack.shape
    if splits_into_blocks(rows, columns, group.get("block_rows")):
        stack = _stack_row_blocks(stack, group["block_rows"])
    else:
        stack = stack.to(torch.float32 if group.get("ns_form") == "gram" else torch.bfloat16)
    stack = stack / torch.linalg.matrix_norm(stack, keepdim=True).clamp_(min=group["eps"])
    if group.get("ns_polynomials") == "polar_express":
        polynomials = polar_express(group["ns_steps"])
    else:
        polynomials = [group["ns_coefficients"]] * group["ns_steps"]
    return _iterate_stack(stack, polynomials).reshape(count, -1, columns)[:, :rows]


def polar_express(steps: int) -> list[Coefficients]:
    """Return the coefficients of each iteration, for singular values of at most 1.

    Fewer than five iterations omit the first polynomials, which only raise the smallest singular values. Three bring
    those above 0.02 to within 15% of 1, and each further one, up to five, lowers that threshold fourfold.
    """
    polynomials = []
    for index, (largest, (a, b, c)) in enumerate(POLAR_EXPRESS[-steps:]):
        scale = (1.0 if index else largest) / ROUNDING_MARGIN
        polynomials.append((a * scale, b * scale**3, c * scale**5))
    return polynomials + [CONVERGENT_POLYNOMIAL] * (steps - len(polynomials))


def _iterate_stack(stack: Tensor, polynomials: Sequence[Coefficients]) -> Tensor:
    """Iterate on normalized matrices [count, rows, columns]. In fp32, elongated ones reuse their Gram matrices."""
    _, rows, columns = stack.shape
    is_tall, is_elongated = rows > columns, 2 * max(rows, columns) > 3 * min(rows, columns)
    # These polynomials amplify rounding errors faster than the fixed one does.
    per_gram = ITERATIONS_PER_GRAM - 2 if is_elongated and stack.dtype == torch.float32 else 1
    for done in range(0, len(polynomials), per_gram):
        gram = stack.mT @ stack if is_tall else stack @ stack.mT
        factor = _polynomial_product(gram, polynomials[done : done + per_gram])
        stack = stack @ factor.mT if is_tall else factor @ stack
    return stack


def _transpose_if_tall(matrix: Tensor) -> Tensor:
    return matrix.T if len(matrix) > matrix.shape[1] else matrix


def _stack_row_blocks(update: Tensor, rows: int) -> Tensor:
    """Stack row blocks as fp32 [blocks, rows, columns]. Zero padding in the last block does not affect the result."""
    missing = -update.shape[-2] % rows
    update = pad(update, (0, 0, 0, missing)) if missing else update
    return update.float().reshape(-1, rows, update.shape[-1])


def orthogonalize_iterated(matrix: Tensor, coefficients: Coefficients, steps: int, eps: float) -> Tensor:
    """Normalize a [rows, columns] matrix and orthogonalize it in bf16.

    Args:
        coefficients: The polynomial's coefficients a, b and c.
        eps: Lower bound of the norm by which the matrix is divided.
    """
    a, b, c = coefficients
    tall = len(matrix) > matrix.shape[1]
    wide = matrix.to(torch.bfloat16, copy=True)
    wide = wide.T if tall else wide
    wide.div_(wide.norm().clamp(min=eps))
    for _ in range(steps):
        gram = wide @ wide.T
        wide = torch.addmm(wide, torch.addmm(gram, gram, gram, beta=b, alpha=c), wide, beta=a)
    return wide.T if tall else wide


def orthogonalize_by_gram(
    updates: Sequence[Tensor], coefficients: Coefficients, steps: int, eps: float
) -> Sequence[Tensor]:
    """Normalize stacks of matrices and orthogonalize them through their Gram matrices.

    Args:
        updates: fp32 stacks of shape [matrices, r, n]. All must have the same r, but n may differ.
        coefficients: The polynomial's coefficients a, b and c.
        eps: Lower bound of the norm by which each matrix is divided.
    """
    gram = _gram_matrices(updates)
    norm = gram.diagonal(dim1=1, dim2=2).sum(1).sqrt_().clamp_(min=eps)[:, None, None]
    gram.div_(norm).div_(norm)
    for done in range(0, steps, ITERATIONS_PER_GRAM):
        gram = _gram_matrices(updates) if done else gram
        factors = _polynomial_product(gram, [coefficients] * min(ITERATIONS_PER_GRAM, steps - done))
        factors = factors if done else factors.div_(norm)
        parts = factors.split([len(matrices) for matrices in updates])
        updates = [torch.bmm(factor, matrices) for factor, matrices in zip(parts, updates, strict=True)]
    return updates


def _gram_matrices(updates: Sequence[Tensor]) -> Tensor:
    """Return the Gram matrices of all stacks, with shape [matrices, r, r]."""
    return torch.cat([torch.bmm(matrices, matrices.mT) for matrices in updates])


def _polynomial_product(gram: Tensor, polynomials: Sequence[Coefficients]) -> Tensor:
    """Return the matrix that applies several Newton-Schulz iterations at once, computed from the Gram matrix."""
    total: Tensor | None = None
    for step, (a, b, c) in enumerate(polynomials):
        factor = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
        factor.diagonal(dim1=1, dim2=2).add_(a)
        total = factor if total is None else torch.bmm(factor, total)
        if step < len(polynomials) - 1:
            gram = torch.bmm(torch.bmm(factor, gram), factor)
    assert total is not None
    return total
