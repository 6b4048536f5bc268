"""Parse cluster shorthands. "h100:16x8" means 16 hosts with 8 H100s each and their typical network.

"2x8 H100", "A100 80GB:2x8" and "8xH100" (one host) are understood, too.
"""

from __future__ import annotations

import re

from trainingkit.core.units import report_reading
from trainingkit.planner.cluster.catalogue import find_gpu
from trainingkit.planner.cluster.loading import cluster_of
from trainingkit.planner.cluster.spec import Cluster

FORM = "GPU:HOSTSxDEVICES, for example h100:16x8"
DEFAULT_PER_HOST = 8
"""The assumed number of GPUs per host if only the total is given."""
_SPELLED = re.compile(r"(\d+)\s*(?:nodes?|hosts?|machines?|servers?)\b\s*(?:of|with|x|,)?\s*", re.IGNORECASE)
_FORMS = tuple(
    re.compile(form, re.IGNORECASE)
    for form in (
        r"(?P<gpu>.*\S)\s*:\s*(?P<nodes>\d+)\s*x\s*(?P<each>\d+)",
        r"(?P<gpu>.*\S)[\s,]+(?P<nodes>\d+)\s*x\s*(?P<each>\d+)",
        r"(?P<nodes>\d+)\s*x\s*(?P<each>\d+)\s*(?:x\s*)?(?P<gpu>\D.*)",
        r"(?P<total>\d+)\s*(?:x\s*|\s)(?P<gpu>\S.*)",
        r"(?P<gpu>.*\S)\s*(?::\s*|\sx\s*|\bx)(?P<total>\d+)",
    )
)


def from_shorthand(text: str) -> Cluster | None:
    """Parse a shorthand, or return None if `text` is not one.

    Raises:
        ConfigError: If the GPU is unknown or a count is zero.
    """
    plain = _SPELLED.sub(r"\1x", re.sub("[\u00d7*]", "x", text.strip()))
    found = [match for form in _FORMS if (match := form.fullmatch(plain))]
    if not found or (not _has_known_gpu(found) and "nodes" not in found[0].groupdict()):
        return None
    match = next((one for one in found if find_gpu(one["gpu"])), found[0])
    sizes = match.groupdict()
    total = int(sizes.get("total") or 0)
    if total > DEFAULT_PER_HOST and total % DEFAULT_PER_HOST:
        return None
    hosts = (total // DEFAULT_PER_HOST, DEFAULT_PER_HOST) if total > DEFAULT_PER_HOST else (1, total)
    nodes, each = (int(sizes["nodes"]), int(sizes["each"])) if "nodes" in sizes else hosts
    cluster = cluster_of({"gpu": match["gpu"], "nodes": nodes, "per_node": each})
    if "nodes" not in sizes:
        report_reading(text, f"{cluster.gpu.name}:{nodes}x{each}")
    return cluster


def _has_known_gpu(found: list[re.Match[str]]) -> bool:
    return any(find_gpu(match["gpu"]) for match in found)
