"""Load a cluster from a shorthand, or from a cluster.toml that was written by hand or by `trainingkit probe`.

A file may use alternative spellings and units, such as `hosts`, "400 Gbit/s" and BF16.

The shorthand "h100:16x8" means 16 hosts with 8 H100s each and their typical network. "2x8 H100", "A100 80GB:2x8" and
"8xH100" (one host) are understood, too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median, median_low
from typing import Any

from pydantic import Field

from trainingkit.core import toml
from trainingkit.core.choices import match_choice
from trainingkit.core.errors import ConfigError
from trainingkit.core.registry import unknown_name_error
from trainingkit.core.section import Section, check
from trainingkit.core.units import (
    parse_count,
    parse_device_gib,
    parse_number,
    parse_rate,
    parse_seconds,
    report_reading,
)
from trainingkit.planner.cluster.catalog import find_gpu, gpu_named
from trainingkit.planner.cluster.spec import (
    LOCAL_MESSAGES,
    TCP_SHARE,
    WIDER_PRECISION,
    Cluster,
    Gpu,
    HostSpec,
    probed_workers,
    with_hosts,
    with_islands,
)

KEY_ALIASES = {"hosts": "nodes", "num_nodes": "nodes", "n_nodes": "nodes", "machines": "nodes", "gpu_type": "gpu"}
KEY_ALIASES |= dict.fromkeys(("gpus_per_node", "devices_per_node", "gpus_per_host", "devices_per_host"), "per_node")
PRECISIONS = (*WIDER_PRECISION, "fp32")
_CURRENCY = re.compile(r"[$\u20ac\u00a3]|\b(?:usd|eur|gbp)\b|/\s*h(?:our|r)?\b|per hour", re.IGNORECASE)

Reader = Callable[[str, str], float]

EXAMPLE = 'gpu = "h100"; nodes = 16; per_node = 8; node_gbit = 3200'
MAX_LISTED_HOSTS = 256

SHORTHAND_FORM = "GPU:HOSTSxDEVICES, for example h100:16x8"
DEFAULT_PER_HOST = 8
"""The assumed number of GPUs per host if only the total is given."""
_HOST_COUNT = re.compile(r"(\d+)\s*(?:nodes?|hosts?|machines?|servers?)\b\s*(?:of|with|x|,)?\s*", re.IGNORECASE)
_SHORTHANDS = tuple(
    re.compile(form, re.IGNORECASE)
    for form in (
        r"(?P<gpu>.*\S)\s*:\s*(?P<nodes>\d+)\s*x\s*(?P<each>\d+)",
        r"(?P<gpu>.*\S)[\s,]+(?P<nodes>\d+)\s*x\s*(?P<each>\d+)",
        r"(?P<nodes>\d+)\s*x\s*(?P<each>\d+)\s*(?:x\s*)?(?P<gpu>\D.*)",
        r"(?P<total>\d+)\s*(?:x\s*|\s)(?P<gpu>\S.*)",
        r"(?P<gpu>.*\S)\s*(?::\s*|\sx\s*|\bx)(?P<total>\d+)",
    )
)


def _make_rate_parser(scale: float) -> Reader:
    return lambda text, field: parse_rate(text, field=field) / scale


def _parse_microseconds(text: str, field: str) -> float:
    return 1e6 * parse_seconds(text, field=field)


def _parse_price(text: str, field: str) -> float:
    return parse_count(_CURRENCY.sub(" ", text), field=field)


READERS: dict[str, Reader] = {
    "node_gbit": _make_rate_parser(1e9),
    "far_gbit": _make_rate_parser(1e9),
    "near_gbps": _make_rate_parser(8e9),
    "memory_gbps": _make_rate_parser(8e9),
    "memory_gib": lambda text, field: parse_device_gib(text, field=field),
    **dict.fromkeys(("latency_us", "near_latency_us", "host_us"), _parse_microseconds),
    "price_per_gpu_hour": _parse_price,
    **dict.fromkeys(("nodes", "per_node", "island", "units"), lambda text, field: parse_count(text, field=field)),
}
"""For each key, a parser that converts a quantity with a unit to the key's own unit."""


class ClusterFile(Section):
    """The schema of a hand-written cluster.toml."""

    gpu: str = Field(description='a GPU\'s name, for example "h100"')
    nodes: int = Field(default=1, gt=0, le=1_000_000, description="hosts")
    per_node: int = Field(default=8, gt=0, le=10_000, description="devices per host")
    node_gbit: float | None = Field(default=None, gt=0, description="network rate of a host, Gbit/s")
    latency_us: float = Field(default=20.0, gt=0, description="latency between hosts")
    island: int | None = Field(
        default=None, gt=0, description="number of devices connected by fast links such as NVLink"
    )
    price_per_gpu_hour: float | None = Field(default=None, ge=0, description="price per device and hour")
    device: dict[str, Any] = Field(default={}, description="overrides for the device's catalog entry")


class HostEntry(Section):
    """The schema of one `[[hosts]]` table."""

    name: str | None = Field(default=None, pattern=r"^[\w .:@-]{1,64}$", description="the host's name")
    gpu: str = Field(description='a GPU\'s name, for example "rtx4090"')
    per_node: int = Field(default=1, gt=0, le=64, description="number of devices")
    node_gbit: float = Field(gt=0, description="network rate of the host, Gbit/s")
    memory_gib: float | None = Field(default=None, gt=0, description="usable memory of one device")
    speed: float = Field(default=1.0, gt=0, description="speed relative to the catalog's figure")
    device: dict[str, Any] = Field(default={}, description="overrides for the device's catalog entry")


def load_cluster(path: Path) -> Cluster:
    """Read a cluster file that was written by hand or by `trainingkit probe`.

    Raises:
        ConfigError: If the file is unreadable, a field is missing or invalid, or a GPU is unknown.
    """
    remedy = f"Create a cluster file with `trainingkit probe`, or write one. Four lines are enough: {EXAMPLE}"
    table = toml.load(path, field="--cluster", remedy=remedy)
    hosts = table.get("hosts")
    by_hand = not isinstance(hosts, list) or any(isinstance(each, dict) and "gpu" in each for each in (table, *hosts))
    return cluster_of(table) if by_hand else probed_cluster(table)


def cluster_of(table: Mapping[str, Any]) -> Cluster:
    """Build a cluster from the values of a hand-written cluster file.

    Raises:
        ConfigError: If a field is missing or invalid, or a GPU is unknown.
    """
    if isinstance(table.get("hosts"), list):
        common = {key: value for key, value in table.items() if key != "hosts"}
        return _listed_cluster(table["hosts"], normalize_table(common, "cluster"))
    values = {
        k: float(v) if k.endswith(("gbit", "_us", "hour")) and isinstance(v, int) else v
        for k, v in normalize_table(table, "cluster").items()
    }
    if "gpu" not in values:
        _validate(ClusterFile, {"gpu": "any", **values}, "cluster")  # a misspelled key is the likely cause
    settings = _validate(ClusterFile, values, "cluster")
    gpu = _with_overrides(gpu_named(settings.gpu, field="cluster.gpu"), settings.device)
    far = settings.node_gbit / settings.per_node if settings.node_gbit is not None else gpu.far_gbit
    return Cluster(
        gpu=gpu,
        nodes=settings.nodes,
        per_node=settings.per_node,
        island=settings.island or gpu.island_size(settings.per_node),
        far_gbit=far,
        far_latency_us=settings.latency_us,
        price_per_gpu_hour=settings.price_per_gpu_hour,
    )


def _listed_cluster(entries: list[Any], common: Mapping[str, Any]) -> Cluster:
    """Build a cluster from `[[hosts]]` tables. Top-level keys are their defaults."""
    are_tables = all(isinstance(entry, Mapping) for entry in entries)
    if not are_tables or not 0 < len(entries) <= MAX_LISTED_HOSTS or common.keys() & {"nodes", "island"}:
        raise ConfigError(
            "The list of hosts is invalid.",
            field="cluster.hosts",
            found=f"{len(entries)} entries, and the top-level keys {sorted(common)}",
            expected=f"1 to {MAX_LISTED_HOSTS} [[hosts]] tables, without `nodes` and `island`",
            next_step="Write one [[hosts]] table for each machine, or use `nodes` for equal machines.",
        )
    defaults = {key: value for key, value in common.items() if key in HostEntry.model_fields}
    hosts = []
    for index, entry in enumerate(entries):
        field = f"cluster.hosts[{index}]"
        settings = _validate(HostEntry, defaults | normalize_table(entry, field), field)
        changes = settings.device | ({"memory_gib": settings.memory_gib} if settings.memory_gib else {})
        gpu = _with_overrides(gpu_named(settings.gpu, field=f"{field}.gpu"), changes)
        name = settings.name or f"host {index} ({gpu.name})"
        hosts.append(
            HostSpec(name=name, gpu=gpu, devices=settings.per_node, gbit=settings.node_gbit, speed=settings.speed)
        )
    rest = {key: value for key, value in common.items() if key not in defaults}
    return with_hosts(cluster_of({**rest, "gpu": hosts[0].gpu.name, "per_node": 1, "island": 1}), hosts)


def _with_overrides(gpu: Gpu, changes: Mapping[str, Any]) -> Gpu:
    if not changes:
        return gpu
    values = gpu.model_dump()
    for key, value in normalize_table(changes, "cluster.device").items():
        known = values.get(key)
        if isinstance(known, dict) and isinstance(value, dict):
            values[key] = {**known, **{name: float(x) if isinstance(x, int) else x for name, x in value.items()}}
        else:
            values[key] = float(value) if isinstance(value, int) and isinstance(known, float) else value
    return _validate(Gpu, values, "cluster.device")


def normalize_table(table: Mapping[str, Any], field: str) -> dict[str, Any]:
    """Return the table with canonical keys and with quantities converted to numbers.

    Raises:
        ConfigError: If a quantity cannot be parsed or a key is given twice.
    """
    values: dict[str, Any] = {}
    for typed, value in table.items():
        plain = re.sub(r"[\s-]", "_", typed.strip().lower())
        key = KEY_ALIASES.get(plain, plain)
        if key in values:
            raise ConfigError(
                "A setting is given twice in the cluster file.",
                field=f"{field}.{key}",
                found=repr(typed),
                expected="each setting once",
                next_step="Remove one of them.",
            )
        if key != plain:
            report_reading(typed, key)
        values[key] = _parse_value(key, value, f"{field}.{typed}")
    return values


def _parse_value(key: str, value: Any, field: str) -> Any:
    if isinstance(value, str) and key in READERS:
        number = parse_number(value)
        parsed = float(number) if number is not None else READERS[key](value, field)
        if number is None:
            report_reading(f'{key} = "{value}"', f"{parsed:g}")
        return int(parsed) if parsed == int(parsed) and key in ("nodes", "per_node", "island", "units") else parsed
    if isinstance(value, Mapping) and key in ("peak", "achievable"):
        return {_parse_precision(name, field): _parse_tflops(rate, f"{field}.{name}") for name, rate in value.items()}
    return value


def _parse_precision(name: str, field: str) -> str:
    """Normalize a precision name. Unknown names are rejected because they would otherwise be ignored."""
    precision = match_choice(name, PRECISIONS)
    if precision is None:
        raise unknown_name_error("precision", name, PRECISIONS, field)
    return precision


def _parse_tflops(rate: Any, field: str) -> Any:
    """Parse a TFLOP/s value given as a number or a string."""
    if not isinstance(rate, str):
        return rate
    return parse_count(re.sub(r"(?i)\s*t(?:era)?flops?(?:/s)?$", "", rate), field=field)


def _validate[S: Section](section: type[S], values: Mapping[str, Any], field: str) -> S:
    """Validate a section, pointing errors to the documentation of cluster files."""
    try:
        return check(section, values, field=field)
    except ConfigError as error:
        advice = (error.next_step or "").replace("docs/reference/recipes.md", "docs/reference/parallel.md")
        raise ConfigError(
            error.problem, field=error.field, found=error.found, expected=error.expected, next_step=advice
        ) from None


def probed_cluster(table: Mapping[str, Any]) -> Cluster:
    """Build a cluster from probe results, with each host's own speed, memory and link, and islands of hosts.

    Raises:
        ConfigError: If a required measurement is missing.
    """
    hosts = table["hosts"]
    try:
        names = [host["name"] for host in hosts]
        ranks = max(names.count(name) for name in names)
        peak, achievable = (
            {kind: pick(host[f"gemm_{kind}_gflops"] for host in hosts) / 1e3 for kind in ("bf16", "fp32")}
            for pick in (max, min)
        )
        memory = min(host["ram_bytes"] for host in hosts) / 2**30 / ranks
        copy_gbps = min(host["copy_gb_per_s"] for host in hosts)
        near, far = _median_links(table.get("links", []), names)
        cores = max(1, min(int(host.get("threads", 1)) for host in hosts))
        workers_per_core = max(1.0, *(ranks * cores / host.get("cores", ranks * cores) for host in hosts))
        training = table.get("training")
        workers = probed_workers(training, table.get("collectives", []), workers_per_core) if training else None
    except (LookupError, TypeError, ValueError) as error:
        raise ConfigError(
            "The probed cluster file lacks measurements that the planner needs.",
            field="cluster.hosts",
            found=f"no {error}",
            expected="hosts and links as `trainingkit probe` writes them",
            next_step="Measure again: trainingkit probe",
        ) from error
    gpu = Gpu(
        name="measured host",
        memory_gib=memory,
        memory_gbps=copy_gbps,
        peak={kind: rate / workers_per_core for kind, rate in {**peak, "fp16": peak["bf16"]}.items()},
        achievable={kind: rate / workers_per_core for kind, rate in {**achievable, "fp16": achievable["bf16"]}.items()},
        units=cores,
        near_gbps=near[0],
        near_latency_us=near[1],
        far_gbit=far[0] * 8,
        island=ranks,
    )
    nodes = len(set(names))
    cluster = Cluster(
        gpu=gpu,
        nodes=nodes,
        per_node=ranks,
        island=ranks,
        far_gbit=far[0] * 8,
        far_latency_us=far[1],
        workers=workers,
        far_share=TCP_SHARE,
    )
    if nodes == 1:
        return cluster
    if workers is not None:
        local = workers.model_copy(update={"messages": LOCAL_MESSAGES, "ranks": 2})
        cluster = cluster.model_copy(update={"workers": local})
    cluster = with_hosts(cluster, [_probed_host(table, names, name, gpu) for name in dict.fromkeys(names)])
    return with_islands(cluster, table.get("links", []), names)


def _probed_host(table: Mapping[str, Any], names: list[str], name: str, gpu: Gpu) -> HostSpec:
    """Describe one probed host. Its link rate is the lower median over the other hosts."""
    ranks = [rank for rank, each in enumerate(names) if each == name]
    rates = [median(each["flops"]) for each in table.get("training", [])]
    by_peer: dict[str, list[Mapping[str, Any]]] = {}
    for link in table.get("links", []):
        ends = {names[link["source"]], names[link["target"]]}
        for peer in ends - {name} if name in ends else ():
            by_peer.setdefault(peer, []).append(link)
    return HostSpec(
        name=name,
        gpu=gpu.model_copy(update={"memory_gib": table["hosts"][ranks[0]]["ram_bytes"] / 2**30 / len(ranks)}),
        devices=len(ranks),
        gbit=8 * median_low(_median_link(links)[0] for links in by_peer.values()) if by_peer else gpu.far_gbit,
        speed=median(rates[rank] for rank in ranks) / median(rates) if len(rates) == len(names) else 1.0,
    )


def _median_links(links: list[Mapping[str, Any]], names: list[str]) -> tuple[tuple[float, float], tuple[float, float]]:
    """Return the median (GB/s, latency in microseconds) within a host and between hosts."""
    inside = [link for link in links if names[link["source"]] == names[link["target"]]]
    between = [link for link in links if names[link["source"]] != names[link["target"]]]
    return _median_link(inside), _median_link(between or inside)


def _median_link(links: list[Mapping[str, Any]]) -> tuple[float, float]:
    if not links:
        return 1.0, 100.0
    rate = median(link["bandwidth_bps"] for link in links) / 8e9
    return rate, max(1.0, 1e6 * median(link["latency_s"] for link in links))


def from_shorthand(text: str) -> Cluster | None:
    """Parse a cluster shorthand such as "h100:16x8", or return None if `text` is not one.

    Raises:
        ConfigError: If the GPU is unknown or a count is zero.
    """
    plain = _HOST_COUNT.sub(r"\1x", re.sub("[\u00d7*]", "x", text.strip()))
    matches = [match for form in _SHORTHANDS if (match := form.fullmatch(plain))]
    known = [match for match in matches if find_gpu(match["gpu"])]
    if not matches or (not known and "nodes" not in matches[0].groupdict()):
        return None
    match = (known or matches)[0]
    sizes = match.groupdict()
    total = int(sizes.get("total") or 0)
    if total > DEFAULT_PER_HOST and total % DEFAULT_PER_HOST:
        return None
    hosts = (total // DEFAULT_PER_HOST, DEFAULT_PER_HOST) if total > DEFAULT_PER_HOST else (1, total)
    nodes, per_node = (int(sizes["nodes"]), int(sizes["each"])) if "nodes" in sizes else hosts
    cluster = cluster_of({"gpu": match["gpu"], "nodes": nodes, "per_node": per_node})
    if "nodes" not in sizes:
        report_reading(text, f"{cluster.gpu.name}:{nodes}x{per_node}")
    return cluster
