"""Parse GPU names from nvidia-smi, PyTorch, cloud providers and users into family, form factor and memory.

"NVIDIA A100-SXM4-80GB", "A100 80GB SXM" and "a100-80g" name the same GPU. Unrecognized words stay part of the family,
so that variants such as "RTX 4090 Laptop GPU" or a MIG slice never match the full GPU.
"""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass

NOISE = {"nvidia", "corporation", "amd", "instinct", "radeon", "tesla", "geforce", "gpu", "gpus", "tensor", "core"}
NOISE |= {"card", "cards", "graphics", "accelerator", "accelerators", "generation", "edition", "founders"}
NOISE |= {"workstation", "server", "memory", "vram", "ram", "oam", "vf", "with", "of", "and"}
ARCHITECTURES = {"pascal", "volta", "turing", "ampere", "ada", "lovelace", "hopper", "blackwell"}
FORMS = {"sxm": "sxm", "hgx": "sxm", "dgx": "sxm", "pcie": "pcie", "nvl": "nvl"}
PER_GB = {"g": 1.0, "gb": 1.0, "gib": 1.0, "mb": 1024.0, "mib": 1024.0}
_SPELLINGS = (
    (r"\u00d7|\*", "x"),
    (r"\((?:r|tm|c)\)|[®™©]", " "),
    (r"pci[- ]?e(?:xpress)?\b", "pcie"),
    (r"(?<=[a-z0-9])(sxm|pcie|nvl(?!ink))", r" \1"),
    (r"(\d)\s+(gi?b|mi?b)\b", r"\1\2"),
    (r"(?<![a-z0-9])(\d+)\s*x\s*(?=[a-z])", r"\1x "),
    (r"(?<=\s)x\s*(\d+)\s*$", r"x\1"),
)
"""Regex substitutions that are applied before a name is split into words."""
_GB = re.compile(r"(\d+(?:\.\d+)?)(gi?b?|mi?b)")
_COUNT = re.compile(r"(\d+)x|x(\d+)")
_FORM = re.compile(r"(sxm|hgx|dgx|pcie|nvl)s?\d?")
_SILENT = re.compile(r"hbm\d?e?|g?ddr\d+x?|nvl\d\d|nvlink\d?")


@dataclass(frozen=True)
class Facts:
    """The attributes parsed from a GPU name. Missing ones are empty or 0.

    Args:
        family: The model name without spaces, for example "a100" or "rtx4090".
        arch: The architecture, for example "ada".
        form: "sxm", "pcie" or "nvl".
        gb: The memory of one device.
        count: The number of devices, as in "8x H100".
    """

    family: str
    arch: str = ""
    form: str = ""
    gb: float = 0.0
    count: int = 0


def facts_of(name: str) -> Facts:
    """Parse a GPU name. If an attribute occurs twice, the second occurrence stays part of the family."""
    form, arch, gb, count = "", "", 0.0, 0
    family = []
    for word in _words(name):
        if word in NOISE or _SILENT.fullmatch(word):
            continue
        if word in ARCHITECTURES and not arch:
            arch = "ada" if word == "lovelace" else word
        elif (found := _FORM.fullmatch(word)) and form in ("", FORMS[found[1]]):
            form = FORMS[found[1]]
        elif (found := _GB.fullmatch(word)) and not gb:
            gb = float(found[1]) / PER_GB[found[2]]
        elif (found := _COUNT.fullmatch(word)) and not count:
            count = int(found[1] or found[2])
        elif word not in ARCHITECTURES:
            family.append(word)
    return Facts("".join(family), arch, form, gb, count)


def _words(name: str) -> list[str]:
    text = unicodedata.normalize("NFKC", name).lower()
    for pattern, written in _SPELLINGS:
        text = re.sub(pattern, written, text)
    return [word for word in re.split(r"[^a-z0-9.]+", text) if word]
