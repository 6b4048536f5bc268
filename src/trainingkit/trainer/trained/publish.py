"""Describe an export in a model card, and upload it to the Hugging Face Hub."""

from __future__ import annotations

import contextlib
import glob
import re
import shlex
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import Any

from trainingkit.core import decisions, hub
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.records import EvalRecord, StartRecord, StepRecord, read_records
from trainingkit.core.version import __version__
from trainingkit.models.export import ADAPTER_CONFIG, patched_view
from trainingkit.models.export_files import BASE_CARD, CARD, CHAT_CONFIG, read_json
from trainingkit.trainer.trained.load import TrainedModel

MAX_LOSS_ROWS = 12
_INHERITED = ("license", "license_name", "license_link", "language")
_PIPELINES = {
    "sft": "text-generation",
    "causal_lm": "text-generation",
    "masked_lm": "fill-mask",
    "text_classification": "text-classification",
    "image_classification": "image-classification",
}
_REPLACED_FILES = [
    "model*.safetensors*",
    "adapter_*",
    "config.json",
    "model_config.json",
    "chat_template.*",
    CHAT_CONFIG,
]
"""Files of an earlier upload that would take precedence over the new ones."""
_MODEL_FILES = re.compile(
    r"\.(safetensors(\.index\.json)?|gguf|py|jinja|model|spm|tiktoken)$|(^|_)config(_\w+)?\.json$"
    r"|^(readme|licen[cs]e|notice|use_policy|tokenizer|vocab\.|chat_template\.)"
    r"|^(modelfile|merges\.txt|bpe\.codes|(special_tokens_map|added_tokens|tekken|params|modules)\.json)$"
)
"""The lowercase names of files that are uploaded. A local base's folder may also hold private notes or data."""


def write_model_card(trained: TrainedModel, folder: Path, *, is_adapter: bool) -> None:
    """Write README.md. It names files without their folders, and quotes nothing from the data."""
    from huggingface_hub import ModelCardData

    section, info = trained.recipe.model_section(), trained.info
    metadata = {key: value for key, value in read_card_metadata(folder / BASE_CARD).items() if key in _INHERITED}
    origin = "It was trained from scratch"
    if section.is_pretrained():
        name, commit = str(trained.recipe.model["path"]), section.hub_commit()
        origin = f"It is a fine-tuned version of {_code_span(PurePath(section.pretrained_folder() or name).name)}"
        if commit:
            relation = "adapter" if is_adapter else "finetune"
            metadata |= {"base_model": name, "base_model_relation": relation, "base_model_revision": commit}
            origin = f"It is a fine-tuned version of {_code_span(name)} (commit {_code_span(commit[:12])})"
    metadata |= {"library_name": "peft" if is_adapter else "transformers", "tags": ["trainingkit"]}
    metadata["pipeline_tag"] = _PIPELINES.get(info.objective or "")
    records = _read_history(trained)
    data = {
        "Name": PurePath(info.name).name,
        "Task": info.objective or info.task,
        "Training samples": f"{info.train_samples:,}",
        "Validation samples": f"{info.validation_samples:,}",
        "Maximum tokens per sample": info.seq_len,
        "Classes": info.classes,
        "License": info.licence,
        "SHA-256": info.sha256,
    }
    kind = "a LoRA adapter in peft's format" if is_adapter else "a complete model in the format of transformers"
    parts = [
        f"---\n{ModelCardData(**metadata).to_yaml()}\n---",
        f"# {_code_span(folder.resolve().name)}",
        f"This is {kind}. {origin}. TrainingKit {__version__} exported it at step {trained.step:,}.",
        *([f"The base model's card is in [{BASE_CARD}]({BASE_CARD})."] if (folder / BASE_CARD).is_file() else []),
        "## Data",
        _md_table(
            ["Property", "Value"], [[key, _code_span(value)] for key, value in data.items() if value is not None]
        ),
        "## Settings",
        _md_table(
            ["Setting", "Value"], [[key, _code_span(value)] for key, value in _settings(trained, records).items()]
        ),
        *_loss_section(records, trained.step),
    ]
    (folder / CARD).write_text("\n\n".join(parts) + "\n", encoding="utf-8")


def read_card_metadata(path: Path) -> dict[str, Any]:
    """Return the YAML header of a model card, or nothing if it is missing or invalid."""
    from huggingface_hub import metadata_load

    try:
        return metadata_load(path) or {}
    except Exception:  # This includes PyYAML's errors.
        return {}


def _read_history(trained: TrainedModel) -> list[Any]:
    """Return the records of this disk's first rank, in the order in which they were written."""
    files = sorted(trained.run.metrics_folder.glob("rank-*.jsonl"), key=lambda path: (len(path.name), path.name))
    return list(read_records(files[0])[0]) if files else []


def _settings(trained: TrainedModel, records: list[Any]) -> dict[str, Any]:
    """Return the training settings for the model card, from recipe sections that contain no paths or secrets."""
    recipe = trained.recipe
    tables = {"optimizer": recipe.optimizer_section().model_dump(), "schedule": recipe.schedule}
    tables["optimizer"] = {"kind": recipe.optimizer["kind"], **tables["optimizer"]}
    if recipe.lora.rank:
        tables["lora"] = recipe.lora.model_dump() | {"alpha": recipe.lora.alpha or 2 * recipe.lora.rank}
        if recipe.lora.adapter:
            tables["lora"]["adapter"] = PurePath(recipe.lora.adapter).name
    choices = [(row.get("choice"), row.get("value")) for row in decisions.read(trained.run.decisions)]
    settings = {
        "workers": next((each.world_size for each in reversed(records) if isinstance(each, StartRecord)), None),
        "run.epochs": recipe.run.epochs,
        "run.steps": recipe.run.steps,
        "run.seed": recipe.run.seed,
        "batch.global": recipe.batch.global_size,
        "batch.size": recipe.batch.size if recipe.batch.has_size else None,
        "step.accumulate": recipe.step.accumulate,
        "model.freeze": recipe.model.get("freeze"),
        "model.quantization": recipe.quantization,
        "added tokens": len(trained.info.added_token_ids) or None,
        "precision.compute": recipe.precision.compute,
        "frozen matmuls in training": "int8" if (decisions.FROZEN_MATMULS, "int8") in choices else None,
        **{f"{name}.{key}": value for name, table in tables.items() for key, value in table.items()},
    }
    if settings.get("schedule.warmup_share") is not None:
        settings.pop("schedule.warmup_steps", None)
    return {key: value for key, value in settings.items() if value is not None and "/" not in str(value)}


def _loss_section(records: list[Any], last_step: int) -> list[str]:
    """Return the section on losses up to the exported step. A repeated step counts with its latest result."""
    train = {each.step: each.loss for each in records if isinstance(each, StepRecord) and each.step <= last_step}
    evals = {each.step: each.metrics for each in records if isinstance(each, EvalRecord) and each.step <= last_step}
    steps: list[int] = sorted([*evals.keys() | ({min(train), max(train)} if train else set())])
    if len(steps) > MAX_LOSS_ROWS:
        steps = [steps[row * (len(steps) - 1) // (MAX_LOSS_ROWS - 1)] for row in range(MAX_LOSS_ROWS)]
    names = list(dict.fromkeys(name for metrics in evals.values() for name in metrics))
    rows = [
        [f"{step:,}", *map(_format_number, (train.get(step), *(evals.get(step, {}).get(name) for name in names)))]
        for step in steps
    ]
    header = ["Step", "Training loss", *("Validation " + re.sub(r"[\W_]+", " ", name) for name in names)]
    note = "The training loss is that of one worker's batch. All losses were measured before rounding for export."
    return ["## Losses", _md_table(header, rows), note] if rows else []


def _format_number(value: object) -> str:
    return f"{value:.4f}" if isinstance(value, (int, float)) else ""


def _md_table(header: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def _code_span(value: object) -> str:
    """Format a value as a Markdown code span, so that backticks, newlines and pipes in it cannot break the layout."""
    text = "".join(char if char.isprintable() else " " for char in str(value)).replace("|", "\N{BROKEN BAR}")
    fence = "`" * (1 + max(map(len, re.findall("`+", text)), default=0))
    return f"{fence} {text} {fence}" if "`" in text else f"{fence}{text}{fence}"


def create_repository(name: str, *, public: bool) -> str:
    """Create a model repository unless it exists, and return its full name. This verifies write access early.

    Raises:
        ConfigError: If the name is invalid, there is no token, or the repository is public and `public` is not set.
        TrainingKitError: If the Hub refuses or does not answer.
    """
    from huggingface_hub import HfApi, get_token
    from huggingface_hub.utils import validate_repo_id

    try:
        validate_repo_id(name)
    except ValueError as error:
        raise ConfigError(
            "This is not a valid name for a Hub repository.",
            field="--push-to-hub",
            found=repr(name),
            expected="NAME or OWNER/NAME, of letters, digits, '-', '_' and '.'",
            next_step="Choose another name.",
        ) from error
    if get_token() is None:
        raise ConfigError(
            "Uploading requires a Hub token with write access.",
            field="--push-to-hub",
            found="no token",
            next_step="Run `hf auth login` or set HF_TOKEN.",
        )
    with _hub_errors(name, "Check the network, that HF_HUB_OFFLINE is unset, and that your token may write there."):
        name = HfApi().create_repo(name, private=not public, exist_ok=True).repo_id
        is_private = HfApi().repo_info(name, timeout=hub.TIMEOUT_S).private
    if bool(is_private) == public:
        raise ConfigError(
            f"This repository already exists and is {'private' if is_private else 'public'}.",
            field="--push-to-hub",
            found=name,
            next_step=f"{'Remove' if public else 'Add'} --public to upload to it anyway, or choose another name.",
        )
    return name


def withheld_files(folder: Path) -> list[str]:
    """Return the files of an export that are not known parts of a model, and are therefore not uploaded."""
    files = (path for path in folder.rglob("*") if path.is_file() and not _MODEL_FILES.search(path.name.lower()))
    return sorted(path.relative_to(folder).as_posix() for path in files)


def upload(folder: Path, name: str, *, message: str) -> str:
    """Upload an export to an existing repository, and return its URL. An adapter's local base is named without a path.

    Raises:
        TrainingKitError: If the upload fails.
    """
    from huggingface_hub import HfApi

    patches = {}
    adapter = read_json(folder / ADAPTER_CONFIG)
    base = PurePath(adapter.get("base_model_name_or_path") or "")
    if base.is_absolute():
        patches[ADAPTER_CONFIG] = adapter | {"base_model_name_or_path": base.name}
    api, withheld = HfApi(), [glob.escape(file) for file in withheld_files(folder)]
    command = shlex.join(["hf", "upload", name, str(folder), *(f"--exclude={pattern}" for pattern in withheld)])
    caution = f" Its {ADAPTER_CONFIG} contains the local path of the base model." if patches else ""
    retry = f"The export is complete.{caution} Upload it with: {command}"
    with _hub_errors(name, retry), patched_view(folder, patches) as view:
        api.upload_folder(
            repo_id=name,
            folder_path=view,
            commit_message=message,
            delete_patterns=_REPLACED_FILES,
            ignore_patterns=withheld,
        )
    return f"{api.endpoint}/{name}"


@contextlib.contextmanager
def _hub_errors(name: str, next_step: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # The HTTP library and its exception types differ between huggingface_hub versions.
        raise TrainingKitError(
            "The request to the Hub failed.",
            field="--push-to-hub",
            found=f"{name}: {' '.join(str(error).split()) or type(error).__name__}",
            next_step=next_step,
        ) from error
