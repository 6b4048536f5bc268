"""Two forms of the Newton-Schulz iteration, which approximates U V^T of a matrix U S V^T without an SVD.

An iteration multiplies X [r, n], r <= n, by a polynomial of its Gram matrix:

    G = X X^T,  P = a I + b G + c G^2,  X <- P X

`iterated` does this in bf16, bitwise equal to torch's Muon. It takes k (4 r^2 n + 2 r^3) FLOPs for k iterations.

The polynomials commute, so the iterations can run on the [r, r] Gram matrices alone, and X is multiplied only once, by
the product of the polynomials (J. Zhang et al., "Gram Newton-Schulz", 2026). `by_gram` implements this:

    Q <- P Q,  G <- P G P,  and after k iterations  X <- Q X

This takes 4 r^2 n + 2 r^3 (4 k - 3) FLOPs, but squares the condition number. Zero eigenvalues of G are rounded to small
numbers, which grow twelvefold in every iteration. `by_gram` therefore computes in fp32 (on a GPU without TF32, which is
torch's default), and recomputes G from X every few iterations.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

Coefficients = tuple[float, float, float]
AT_ONCE = 5
"""Iterations per Gram matrix. With twice as many, fp32 rounding errors would dominate the result."""


def iterated(matrix: Tensor, coefficients: Coefficients, steps: int, eps: float) -> Tensor:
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


def by_gram(updates: Sequence[Tensor], coefficients: Coefficients, steps: int, eps: float) -> Sequence[Tensor]:
    """Normalize stacks of matrices and orthogonalize them through their Gram matrices.

    Args:
        updates: fp32 stacks of shape [matrices, r, n]. All must have the same r, but n may differ.
        coefficients: The polynomial's coefficients a, b and c.
        eps: Lower bound of the norm by which each matrix is divided.
    """
    gram = _gram(updates)
    norm = gram.diagonal(dim1=1, dim2=2).sum(1).sqrt_().clamp_(min=eps)[:, None, None]
    gram.div_(norm).div_(norm)
    for done in range(0, steps, AT_ONCE):
        gram = _gram(updates) if done else gram
        factors = _product(gram, coefficients, min(AT_ONCE, steps - done))
        factors = factors if done else factors.div_(norm)
        parts = factors.split([len(matrices) for matrices in updates])
        updates = [torch.bmm(factor, matrices) for factor, matrices in zip(parts, updates, strict=True)]
    return updates


def _gram(updates: Sequence[Tensor]) -> Tensor:
    """Return the Gram matrices of all stacks, with shape [matrices, r, r]."""
    return torch.cat([torch.bmm(matrices, matrices.mT) for matrices in updates])


def _product(gram: Tensor, coefficients: Coefficients, steps: int) -> Tensor:
    """Return the product of the polynomials of one or more iterations."""
    a, b, c = coefficients
    total: Tensor | None = None
    for step in range(steps):
        factor = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
        factor.diagonal(dim1=1, dim2=2).add_(a)
        total = factor if total is None else torch.bmm(factor, total)
        if step < steps - 1:
            gram = torch.bmm(torch.bmm(factor, gram), factor)
    assert total is not None
    return total
