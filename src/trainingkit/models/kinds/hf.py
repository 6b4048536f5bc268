"""Any transformers model, from a local folder or the Hugging Face Hub.

Code that ships with a model is never run. The data's task selects the model class unless `architecture` names one.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from pydantic import Field, PrivateAttr, SerializerFunctionWrapHandler, model_serializer, model_validator

from trainingkit.compat.modules import parameter_table
from trainingkit.compat.transformers import set_attention_implementation
from trainingkit.compat.weight_files import with_shapes
from trainingkit.core import hub
from trainingkit.core.choices import nearest
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.core.files import user_path
from trainingkit.core.logging import LOG
from trainingkit.core.urls import as_url, check_url, is_url
from trainingkit.models.attention import PORTABLE_ATTENTION
from trainingkit.models.freezing import mark_stored_dtypes
from trainingkit.models.lora import TASK_MODULES
from trainingkit.models.masking import MaskInputs
from trainingkit.models.model_folder import (
    bitsandbytes_format,
    check_weight_file,
    check_weights,
    config_folder,
    download_absent_shards,
    mask_token,
    model_files,
    model_folder,
    read_config,
    recorded_pretraining_lr,
    weight_files,
)
from trainingkit.models.new_tensors import NEW_TENSORS, head_names, report_new_tensors
from trainingkit.models.quiet_loading import without_load_report, without_progress_bars
from trainingkit.models.registry import INIT_DESCRIPTION, MODELS, Initialization, ModelSection

if TYPE_CHECKING:
    from torch import nn

IMAGE_CLASS = "AutoModelForImageClassification"
DEQUANTIZED_METHODS = ("mxfp4", "fp8")
"""Quantization methods whose kernels cannot train, and which transformers can undo while it loads."""


@MODELS.register("hf")
class HfSection(ModelSection):
    """Settings of a transformers model."""

    path: Path = Field(strict=False, description="folder or URL with config.json, or a Hub name (OWNER/NAME)")
    config: str | None = Field(default=None, description="the text of a config.json, in place of `path`")
    revision: str | None = Field(default=None, description="Hub branch, tag or commit; a run records the commit")
    architecture: str | None = Field(default=None, description="transformers class, for example BertForMaskedLM")
    from_scratch: bool = Field(default=False, description="ignore the pretrained weights and initialize randomly")
    attn_implementation: Literal["eager", "sdpa", "flash_attention_2", "flash_attention_3", "flex_attention"] | None = (
        Field(default=None, description="attention kernel, as in from_pretrained; default: transformers' choice")
    )
    quantization: Literal["nf4", "fp4"] | None = Field(
        default=None,
        description="with LoRA: store the frozen linear layers in 4 bits (QLoRA); requires bitsandbytes; default: only "
        "if the checkpoint does",
    )
    whole_checkpoint: bool = Field(
        default=True,
        description="for text data, load a vision-language model with its own class and train only its language model",
    )
    balance_experts: bool = Field(
        default=True, description="if a mixture's routers train, balance its experts by the router's bias or by a loss"
    )
    init: Initialization = Field(default="auto", description=INIT_DESCRIPTION)
    _omits_weights: bool = PrivateAttr(default=False)

    @model_validator(mode="before")
    @classmethod
    def _locate_config(cls, values: Any) -> Any:
        if isinstance(values, dict) and isinstance(values.get("path"), str) and is_url(values["path"]):
            check_url(values["path"], field="model.path")
        if not isinstance(values, dict) or not isinstance(values.get("config"), str):
            return values
        if "path" in values:
            raise ValueError("either model.path (--model) or model.config, which this recipe already has")
        return values | {"path": str(config_folder(values["config"]))}

    @model_serializer(mode="wrap")
    def _omit_cached_path(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        table = dump(self)
        if "path" in table and is_url(self.path):
            table["path"] = as_url(self.path)
        return {key: value for key, value in table.items() if key != "path" or self.config is None}

    def build(self, info: DataInfo) -> nn.Module:
        """Build the model in fp32, loading pretrained weights unless `from_scratch` is set.

        Raises:
            ModelError: If transformers cannot build it, or its weights are absent, incomplete or pickled.
        """
        return self._build(info, deferred=False)

    def build_deferred(self, info: DataInfo, *, weights: bool) -> nn.Module:
        """Build the model without reading its pretrained matrices, or drawing those that `init` defers."""
        from trainingkit.models.deferred import build_with_placeholders

        if weights:
            self._check_quantization()
            return self._build(info, deferred=True)
        return build_with_placeholders(lambda: self.without_weights().build(info))

    def defers_random_weights(self, info: DataInfo) -> bool:
        """Return whether there are no pretrained weights, and a rank draws only its part of the random ones."""
        from trainingkit.models.initialization import defers_random

        if self.is_pretrained():
            return False
        config = self._build_config(info)
        return defers_random(_constructor(self._model_class(info, config), config), self.init)

    def _build(self, info: DataInfo, *, deferred: bool) -> nn.Module:
        from trainingkit.models.deferred import materialize
        from trainingkit.models.experts.routing_tables import draw_routing_tables
        from trainingkit.models.initialization import build_random
        from trainingkit.models.token_rows import add_token_rows

        config = self._build_config(info)
        loader = self._model_class(info, config)
        absent = self._absent_files() if deferred else []
        loaded = not self.from_scratch
        if loaded and not absent:
            self.download()
            check_weights(self.pretrained_folder())
        declared = str(config.dtype).removeprefix("torch.")
        with self._translate_build_errors():
            if loaded:
                model, new_tensors = self._load(loader, config, info, absent, deferred=deferred)
            else:
                model = build_random(_constructor(loader, config), self.init).float()
                draw_routing_tables(model)
                new_tensors = []
                if not deferred:
                    materialize(model)
            add_token_rows(model, info, has_weights=loaded)
        setattr(model, NEW_TENSORS, sorted(new_tensors))
        heads = head_names(model) if info.classes is not None else []
        setattr(model, TASK_MODULES, sorted({*heads, *(name.rpartition(".")[0] for name in new_tensors)} - {""}))
        if self.whole_checkpoint and info.task == "language":
            _freeze_other_modalities(model)
        if loaded or self._omits_weights:
            _record_stored_dtypes(model, declared=declared, has_weights=loaded)
        if type(model).__name__.endswith("ForMaskedLM") and info.objective != "masked_lm":
            by_bytes = info.bytes_per_token == 1.0
            mask_id = mask_token(self.pretrained_folder(), config, info.vocab_size, bytes_are_tokens=by_bytes)
            model.register_forward_pre_hook(MaskInputs(mask_id, info.vocab_size or config.vocab_size), with_kwargs=True)
        return model

    def prepare_experts(self, model: nn.Module, steps: int | None) -> None:
        """Count and balance the load of a mixture of experts whose routers train."""
        from trainingkit.models.experts import prepare_experts

        # A recorded rate shows that `pretrain` has made the model.
        is_pretraining = self.from_scratch or self.without_weights().pretraining_lr() > 0
        prepare_experts(model, balances=self.balance_experts, is_pretraining=is_pretraining, steps=steps)

    def parameter_count(self, info: DataInfo) -> int | None:
        """Count parameters on the meta device, without reading or downloading any weights."""
        import torch

        config = self._build_config(info)
        loader = self._model_class(info, config)
        self._check_quantization()
        with torch.device("meta"), self._translate_build_errors():
            model = _from_config(loader, config)
        return sum(p.numel() for p in model.parameters())

    def check_local_weights(self) -> None:
        """Raise ModelError unless a local folder has complete weights, or `from_scratch` is set."""
        if not self.from_scratch and not self._on_hub():
            check_weights(self.pretrained_folder())

    def training_warnings(self, info: DataInfo) -> tuple[str, ...]:
        """Warn if `init` has no effect, or if a new mixture of experts cannot be balanced."""
        return (*self._init_warnings(info), *self._balance_warnings(info))

    def _init_warnings(self, info: DataInfo) -> tuple[str, ...]:
        if self.init != "deferred" or self.defers_random_weights(info):
            return ()
        if self.is_pretrained():
            return ("model.init has no effect on a pretrained model.",)
        return ("model.init has no effect: this model's initializers need whole matrices, so every rank builds it.",)

    def _balance_warnings(self, info: DataInfo) -> tuple[str, ...]:
        import torch

        from trainingkit.models.experts import balancing_warning

        if not (self.from_scratch and self.balance_experts and "expert" in str(config := self._build_config(info))):
            return ()
        with torch.device("meta"), self._translate_build_errors():
            warning = balancing_warning(_from_config(self._model_class(info, config), config))
        return (warning,) if warning else ()

    def without_weights(self) -> HfSection:
        """Return settings that build the same architecture with random weights."""
        section = self.model_copy(update={"from_scratch": True, "init": "eager"})
        section._omits_weights = self._omits_weights or not self.from_scratch
        return section

    def is_pretrained(self) -> bool:
        """Return whether there are weights to load, without downloading or verifying them."""
        if self.from_scratch:
            return False
        path = self.pretrained_folder() if is_url(self.path) else user_path(self.path)
        return self._on_hub() or bool(hub.matching_files(path.parent if path.is_file() else path, hub.WEIGHT_FILES))

    def pretraining_lr(self) -> float:
        """Return the learning rate that `export` recorded in config.json, or 0."""
        try:
            return recorded_pretraining_lr(self.pretrained_folder())
        except ModelError:  # A recipe can be read before its model exists. Building the model reports this.
            return 0.0

    def pretrained_folder(self) -> Path:
        """Return the model's local folder, downloading its configuration and tokenizer if necessary."""
        if is_url(self.path) and not self.from_scratch:  # The rest of this class treats it as a local folder.
            model_files(self.path, None, hub.WEIGHT_FILES)
        return model_folder(self.path, self.revision)

    def hub_commit(self) -> str | None:
        """Return the commit that `revision` resolves to, or None for a local folder.

        Raises:
            ModelError: If `revision` is set for a local folder.
        """
        if self._on_hub():
            return self.revision if hub.is_commit(self.revision) else self.pretrained_folder().name
        if self.revision is not None:
            raise ModelError(
                "`model.revision` applies only to models on the Hub.",
                field="model.revision",
                found=f"{self.revision!r} with the folder {self.path}",
                next_step="Remove model.revision, or set model.path to a Hub name.",
            )
        return None

    def stored_quantization(self) -> str | None:
        """Return "nf4" or "fp4" if bitsandbytes saved the checkpoint in that format."""
        try:
            stored = None if self.from_scratch else bitsandbytes_format(self.pretrained_folder())
        except ModelError:  # A recipe can be read before its model exists. Building the model reports this.
            return None
        return stored if stored in ("nf4", "fp4") else None

    def download(self) -> None:
        """Download the safetensors weights of a Hub model unless they are cached.

        Raises:
            ModelError: If the repository has none.
        """
        if self.from_scratch or not self._on_hub():
            return
        folder = self.pretrained_folder()
        download_absent_shards(self.path, folder)
        self._download(folder.name, hub.WEIGHT_FILES)

    def download_common(self) -> None:
        """Download a Hub model's shard index, or its weight file if the checkpoint is not sharded."""
        if not self.from_scratch and self._on_hub():
            folder = self.pretrained_folder()
            if not hub.matching_files(folder, hub.ENTRY_FILES):
                self._download(folder.name, hub.ENTRY_FILES)

    def _absent_files(self) -> list[hub.HubFile]:
        """Return the weight files that stay on the Hub until they are read, and verify the others."""
        from trainingkit.models.partial_checkpoint import allows_absent_files

        if self.from_scratch or not self._on_hub() or not allows_absent_files():
            return []
        self.download_common()
        folder = self.pretrained_folder()
        absent = hub.absent_shards(self.path, folder)
        for path in filter(Path.is_file, weight_files(folder) if absent else ()):
            check_weight_file(path)
        return absent

    def _download(self, commit: str, files: tuple[str, ...]) -> None:
        folder = model_files(self.path, commit, files)
        if not hub.matching_files(folder, hub.WEIGHT_FILES):
            raise ModelError(
                "This Hub model has no safetensors weights, and other formats are not loaded.",
                field="model.path",
                found=str(self.path),
                expected="a repository with model.safetensors",
                next_step="Load it with transformers, call save_pretrained(FOLDER), and use that folder.",
            )

    @contextlib.contextmanager
    def _translate_build_errors(self) -> Iterator[None]:
        try:
            yield
        except (ValueError, OSError, RuntimeError, ImportError, KeyError) as error:
            settings = "config.json and model.attn_implementation" if self.attn_implementation else "config.json"
            next_step = f"Check {settings}, or name the class with model.architecture."
            if "quantiz" in str(error).lower():
                next_step = "Use the unquantized model. To save memory, set model.quantization = 'nf4'."
            raise ModelError(
                f"transformers cannot build this model: {error}",
                field="model.path",
                found=str(self.path),
                next_step=next_step,
            ) from error

    def _check_quantization(self) -> None:
        if self.quantization is None and self.stored_quantization() is None:
            return
        from trainingkit.models.quantization import import_bitsandbytes

        if self.quantization is not None and not self.is_pretrained():
            raise ModelError(
                "`model.quantization` requires pretrained weights.",
                field="model.quantization",
                found="model.from_scratch = true" if self.from_scratch else f"no weights in {self.path}",
                next_step="Use a model with weights, or remove model.quantization.",
            )
        import_bitsandbytes()

    def _on_hub(self) -> bool:
        return hub.is_hub_name(self.path, self.revision)

    def _load(
        self, loader: Any, config: Any, info: DataInfo, absent: Sequence[hub.HubFile], *, deferred: bool
    ) -> tuple[nn.Module, list[str]]:
        """Return the pretrained model and the names of its randomly initialized tensors."""
        with without_progress_bars(), without_load_report():
            model, report = _from_pretrained(loader, self.pretrained_folder(), config, absent, deferred=deferred)
        mismatched = report["mismatched_keys"]
        if any(isinstance(each, str) for each in mismatched):
            self.download()
            mismatched = with_shapes(model, mismatched, weight_files(self.pretrained_folder()))
        resized = self._resized_head_tensors(mismatched, info)
        report_new_tensors(
            model,
            self.path,
            info,
            missing=sorted(report["missing_keys"]),
            resized=resized,
            unused=sorted(report["unexpected_keys"]),
        )
        return model, [*report["missing_keys"], *resized]

    def _resized_head_tensors(self, mismatched: Any, info: DataInfo) -> list[str]:
        """Return the tensors whose shape differs only in the number of classes; refuse any other mismatch."""
        for name, saved, expected in sorted(mismatched):
            if info.classes is None or tuple(expected) != (info.classes, *saved[1:]):
                raise ModelError(
                    "The weights do not fit config.json.",
                    field="model.path",
                    found=f"{name} is {list(saved)} in the weights and {list(expected)} by {self.path}/config.json",
                    expected="the configuration that these weights were saved with",
                    next_step="Fetch config.json and the weights from one place, or set model.from_scratch = true.",
                )
        return sorted(name for name, _, _ in mismatched)

    def _build_config(self, info: DataInfo) -> Any:
        config = read_config(self.pretrained_folder())
        text = config.get_text_config()
        for each in (config, text):
            if hasattr(each, "use_cache"):
                each.use_cache = False
        if config.model_type == "rwkv":  # Evaluation would rescale the weights in place, but not their adapters.
            config.rescale_every = 0
        quantization = getattr(config, "quantization_config", None)
        if bitsandbytes_format(self.pretrained_folder()) is not None:
            del config.quantization_config  # `models.deferred_loading` reads these weights.
        elif isinstance(quantization, dict) and quantization.get("quant_method") in DEQUANTIZED_METHODS:
            quantization["dequantize"] = True
        if self.attn_implementation in PORTABLE_ATTENTION:
            set_attention_implementation(config, self.attn_implementation)
        if info.classes is not None:
            config.num_labels = info.classes
        if info.label_names:
            config.id2label = dict(enumerate(info.label_names))
            config.label2id = {name: index for index, name in enumerate(info.label_names)}
        if info.objective == "text_classification":
            config.problem_type = "single_label_classification"
            if info.pad_token_id is not None:
                config.pad_token_id = text.pad_token_id = info.pad_token_id
        vocab = getattr(text if self.whole_checkpoint else config, "vocab_size", None)
        if info.vocab_size is not None and vocab is not None and vocab < info.vocab_size and not info.added_token_ids:
            raise ModelError(
                "The model's vocabulary is smaller than the data's.",
                field="model.path",
                found=f"{vocab} tokens in config.json, {info.vocab_size} in the data",
                expected="a model for these tokens",
                next_step="Build the data with this model's tokenizer: trainingkit data build --tokenizer FOLDER.",
            )
        return config

    def _model_class(self, info: DataInfo, config: Any) -> Any:
        import transformers

        name = self.architecture or info.model_class
        if name is None:
            name = {"language": _language_class(config), "images": IMAGE_CLASS}.get(info.task)
        if name == "AutoModelForCausalLM" and self.whole_checkpoint and not self.architecture:
            name = _multimodal_class(config) or name
        if name is None:
            raise ModelError(
                "The transformers model class cannot be inferred from this data.",
                field="model.architecture",
                found=f"data with task {info.task!r}",
                expected="the name of a transformers class",
                next_step='Name it, for example model.architecture = "BertForMaskedLM".',
            )
        if not hasattr(transformers, name):
            close = nearest(name, dir(transformers))
            raise ModelError(
                f"transformers has no class {name!r}.",
                field="model.architecture",
                found=repr(name),
                expected="a model class, for example LlamaForCausalLM",
                next_step=f"Did you mean {close!r}?" if close else "Check the spelling.",
            )
        model_class = getattr(transformers, name)
        if not hasattr(model_class, "from_config") and not issubclass(model_class, transformers.PreTrainedModel):
            raise ModelError(
                f"{name} is not a model.",
                field="model.architecture",
                found=repr(name),
                expected="a model class, for example LlamaForCausalLM",
                next_step="Name the class that computes the loss.",
            )
        return model_class


def _language_class(config: Any) -> str:
    """Return the masked LM class for bidirectional encoders such as BERT, and the causal LM class otherwise."""
    from transformers.models.auto import modeling_auto as auto

    masked = auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES.get(config.model_type, "")
    bidirectional = not getattr(config, "is_decoder", False) and str(masked).endswith("ForMaskedLM")
    return "AutoModelForMaskedLM" if bidirectional else "AutoModelForCausalLM"


def _multimodal_class(config: Any) -> str | None:
    """Return the class that loads all of a vision-language checkpoint, or None for any other checkpoint."""
    from transformers.models.auto import modeling_auto as auto

    if config.model_type == "llama4":  # The forward pass of its own class fails in transformers 5.24.
        return None
    multimodal = auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.get(config.model_type)
    text_only = auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.model_type)
    saved_as_text_only = text_only in (config.architectures or ())
    return "AutoModelForImageTextToText" if multimodal and not saved_as_text_only else None


def _freeze_other_modalities(model: Any) -> None:
    """Freeze a multimodal model's vision and audio encoders and projectors, which text-only training never uses."""
    from trainingkit.models.quantization import UNUSED_MODULES

    text = model.config.get_text_config()
    if text is model.config or model.config.is_encoder_decoder:
        return
    language = next((each for each in model.modules() if type(getattr(each, "config", None)) is type(text)), None)
    if language is None:
        return
    heads = [model.get_output_embeddings(), *map(model.get_submodule, getattr(model, TASK_MODULES))]
    used = {
        p for part in (language, model.get_input_embeddings(), *heads) if part is not None for p in part.parameters()
    }
    for parameter in set(model.parameters()) - used:
        parameter.requires_grad_(False)
    owners = {name: each for name, each in model.named_modules() if parameter_table(each)}
    setattr(model, UNUSED_MODULES, [name for name, each in owners.items() if used.isdisjoint(each.parameters())])


def _record_stored_dtypes(model: Any, *, declared: str, has_weights: bool) -> None:
    """Record the checkpoint's dtype of each matrix outside the task's head.

    Args:
        declared: The name of the dtype in config.json. Single tensors may still have another dtype.
        has_weights: If False, the model is only measured, and the declared dtype is assumed.
    """
    import torch

    from trainingkit.models.deferred import DeferredTensor, value_chunks

    def stored_dtype(matrix: torch.Tensor) -> torch.dtype:
        if isinstance(matrix, DeferredTensor):
            return matrix.stored_dtype or torch.float32
        dtype = {"bfloat16": torch.bfloat16, "float16": torch.float16}.get(declared, torch.float32)
        rows = value_chunks(matrix) if has_weights and dtype != torch.float32 else ()
        return dtype if all(each.equal(each.to(dtype).float()) for each in rows) else torch.float32

    in_heads = {p for name in getattr(model, TASK_MODULES) for p in model.get_submodule(name).parameters()}
    for module in model.modules():
        matrices = {name: p for name, p in module.named_parameters(recurse=False) if p.dim() > 1 and p not in in_heads}
        if matrices:
            mark_stored_dtypes(module, {name: stored_dtype(matrix) for name, matrix in matrices.items()})


def _from_pretrained(
    loader: Any, folder: Path, config: Any, absent: Sequence[hub.HubFile], *, deferred: bool
) -> tuple[Any, dict[str, Any]]:
    """Return the model in fp32 and transformers' loading report. Read all weights if they cannot be deferred."""
    import torch

    from trainingkit.models.deferred import materialize
    from trainingkit.models.deferred_loading import can_defer, from_pretrained_deferred

    options = {"local_files_only": True, "dtype": torch.float32, "ignore_mismatched_sizes": True}
    # Newer transformers would download kernels, and replace our forward wrappers at each `train()` and `eval()`.
    options["use_kernels"] = False
    prequantized = bitsandbytes_format(folder) is not None
    if prequantized or (deferred and can_defer(folder, config)):
        random_state = torch.get_rng_state()
        try:
            with torch.device("meta"), torch.random.fork_rng(devices=[]):  # An Auto class cannot take a state dict.
                resolved = _from_config(loader, copy.deepcopy(config))
            own_config = config if type(resolved.config) is type(config) else resolved.config
            transposed = any(type(module).__name__ == "Conv1D" for module in resolved.modules())
            model, report = from_pretrained_deferred(
                type(resolved),
                folder,
                transposed=transposed,
                absent=absent,
                config=copy.deepcopy(own_config),
                **options,
            )
            if not deferred:
                materialize(model)
            return model, report
        except (ModelError, RuntimeError, TypeError) as error:
            if prequantized:
                raise
            LOG.warning("%s cannot be loaded in parts, so it is loaded whole in fp32: %s", folder, error)
            torch.set_rng_state(random_state)
    for file in absent:
        file.download()
    return loader.from_pretrained(folder, config=config, output_loading_info=True, trust_remote_code=False, **options)


def _constructor(loader: Any, config: Any) -> Callable[[], nn.Module]:
    """Return a function that builds a random model. transformers modifies the configuration, so each call copies it."""
    return lambda: _from_config(loader, copy.deepcopy(config))


def _from_config(loader: Any, config: Any) -> nn.Module:
    return loader.from_config(config, trust_remote_code=False) if hasattr(loader, "from_config") else loader(config)
