"""Virtual environments for the fine-tuning tools, which pin incompatible versions of the same libraries.

An environment is resolved from a tool's requirements together with TrainingKit's, so it cannot be built if TrainingKit
would replace a package that the tool has pinned. PyTorch, and every other package whose version fits, is linked from
the environment that runs this file.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
import venv
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from packaging.utils import canonicalize_name

from support.linked_packages import link_package, link_pytorch, packages_folder

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("TOOLS_CACHE", ROOT / "build/tools")).absolute()

PYTORCH = ("torch", "triton")
ALWAYS_LINKED = ("trainingkit", "sympy", "mpmath", "networkx", "setuptools")
CUDA_PACKAGES = ("xformers", "fla-core", "flash-linear-attention")
SERVICE_PACKAGES = ("gradio", "trackio", "modal", "s3fs", "gcsfs", "adlfs", "ocifs", "oss2", "lm-eval", "openenv-core")
TORCHVISION = "torchvision==0.29.2"
TORCHAUDIO = "torchaudio==2.11.1"
TRANSFORMERS = "transformers==5.23.0"
"""The first release whose argument parser accepts a dataclass field without metadata on Python 3.15."""


@dataclass(frozen=True)
class Adaptation:
    """A replacement in a file that assumes CUDA, an older PyTorch or a full-size model, for every launcher alike."""

    path: str
    pattern: str
    replacement: str

    def apply(self, folder: Path) -> None:
        file = folder / self.path
        text, count = re.subn(self.pattern, self.replacement, file.read_text())
        if not count:
            raise RuntimeError(f"{file} does not contain {self.pattern!r}.")
        file.unlink()  # Other environments may have a hard link to the same file.
        file.write_text(text)


@dataclass(frozen=True)
class Environment:
    """A cached virtual environment.

    Args:
        overrides: Requirements that replace those of the tool's pins which do not install or run on this Python.
    """

    name: str
    requirements: tuple[str, ...]
    overrides: tuple[str, ...] = ()
    adaptations: tuple[Adaptation, ...] = ()

    @property
    def folder(self) -> Path:
        return CACHE / "environments" / self.name

    @property
    def programs(self) -> Path:
        return self.folder / "bin"

    @property
    def packages(self) -> Path:
        return packages_folder(self.folder)

    def build(self) -> None:
        """Create the environment, unless it exists with the same requirements."""
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        description = f"{self!r} {project['dependencies']} {metadata.version('torch')}"
        stamp = self.folder / "built.txt"
        if stamp.exists() and stamp.read_text() == description:
            return

        print(f"== installing {' '.join(self.requirements)}", flush=True)
        venv.create(self.folder, clear=True, symlinks=True)
        installed = {f"{canonicalize_name(package.name)}=={package.version}" for package in metadata.distributions()}
        pins = self._resolve([*self.requirements, *project["dependencies"]], preferred=installed)
        link_pytorch(self.folder)
        for name in {*ALWAYS_LINKED, *(pin.partition("==")[0] for pin in pins & installed)}:
            link_package(metadata.distribution(name), self.folder)
        if pins - installed:
            self._uv("install", "--no-deps", *(pins - installed))
        for adaptation in self.adaptations:
            adaptation.apply(self.packages)
        # Imports dominate these short jobs, and the garbage collector takes a third of their time.
        (self.packages / "rare_collections.pth").write_text("import gc; gc.set_threshold(200_000, 50, 100)\n")
        stamp.write_text(description)

    def _resolve(self, requirements: list[str], preferred: set[str]) -> set[str]:
        names = (*PYTORCH, *ALWAYS_LINKED, *CUDA_PACKAGES, *SERVICE_PACKAGES)
        omitted = [f"{name}; sys_platform == 'none'" for name in names]
        # The usual build of OpenCV needs a display's libraries.
        omitted.append("opencv-python; sys_platform == 'none'")
        (self.folder / "replaced.txt").write_text("\n".join([*omitted, *self.overrides]))
        (self.folder / "wanted.txt").write_text("\n".join(requirements))
        pins = self.folder / "pins.txt"
        pins.write_text("\n".join(preferred))  # uv keeps the versions in an existing output file where it can.
        self._uv("compile", "wanted.txt", "--override", "replaced.txt", "--no-annotate", "--no-header", "-o", pins.name)
        return set(pins.read_text().split())

    def _uv(self, action: str, *arguments: str) -> None:
        uv = CACHE / "uv/bin/uv"
        if not uv.exists():
            subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", CACHE / "uv", "uv"], check=True)
        command = [uv, "pip", action, "--quiet", "--python", self.programs / "python", *arguments]
        subprocess.run(command, cwd=self.folder, check=True)


FACTORY = Environment(
    "llamafactory", ("llamafactory==0.9.5", TORCHVISION, TORCHAUDIO), overrides=("av", "datasets==4.4.0")
)
# ms-swift admits datasets 4.0, but crashes with it.
SWIFT = Environment(
    "swift",
    ("ms-swift==4.6.0", "datasets==4.8.4", TORCHVISION),
    overrides=(TRANSFORMERS,),
    # PyTorch 2.16 no longer has this decorator, and ms-swift imports the module at every start.
    adaptations=(Adaptation("swift/sequence_parallel/zigzag_ring_attn.py", r"@torch\.jit\.script\n", ""),),
)
AXOLOTL = Environment(
    "axolotl",
    ("axolotl==0.21.0", TORCHVISION),
    # With an older datasets, its process pools fail to start on Python 3.15.
    overrides=(TRANSFORMERS, "datasets==5.3.0", "pydantic>=2.14", "typing-extensions", "pyyaml", "zstandard"),
    adaptations=(
        Adaptation(
            "axolotl/utils/config/__init__.py", r'\{"": int\(os.environ.get\("LOCAL_RANK", 0\)\)\}', '{"": "cpu"}'
        ),
    ),
)
TRL = Environment("trl", ("trl==1.21.1", "sentence-transformers==6.4.0"))
IMAGES = Environment(
    "images",
    ("diffusers==0.44.0", "datasets", "ultralytics==8.4.277", "opencv-python-headless", TORCHVISION),
)
TORCHTUNE = Environment(
    "torchtune",
    ("torchtune==0.6.1", "torchao==0.10.0", TORCHVISION),
    adaptations=(
        Adaptation("recipes/lora_finetune_distributed.py", "cuda:nccl,cpu:gloo", "gloo"),
        Adaptation("recipes/lora_finetune_distributed.py", r"memory_stats = .*\n.*log_memory_stats.*", "pass"),
        Adaptation("recipes/lora_finetune_distributed.py", r"training\.cleanup_before_training\(\)", "pass"),
    ),
)
KOHYA = Environment(
    "kohya",
    (
        *("accelerate==1.6.0", "transformers==4.54.1", "diffusers==0.32.1", "huggingface-hub==0.34.3"),
        *("safetensors==0.5.0", "rich==14.1.0", "ftfy==6.3.1", "einops==0.7.0", "toml==0.10.2", "voluptuous==0.15.2"),
        *("imagesize==1.4.1", "sentencepiece==0.2.3", "opencv-python-headless==4.10.0.84", TORCHVISION),
    ),
    adaptations=(
        # Accelerate wraps a frozen model in DDP only on CPUs, where that fails.
        Adaptation(
            "accelerate/accelerator.py",
            r"(elif self.distributed_type == DistributedType.MULTI_CPU):",
            r"\1 and any(parameter.requires_grad for parameter in model.parameters()):",
        ),
    ),
)
