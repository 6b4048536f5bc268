"""Read a LoRA adapter that peft or `trainingkit export` saved, to continue training it (`lora.adapter`)."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trainingkit.core import hub
from trainingkit.core.errors import ModelError
from trainingkit.models.model_folder import ADAPTER_WEIGHTS, check_weight_file

if TYPE_CHECKING:
    from torch import Tensor

ADAPTER_CONFIG = "adapter_config.json"
PLAIN_INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")
"""Values of `init_lora_weights` that leave the base model unchanged, unlike PiSSA, OLoRA and LoftQ."""
UNSUPPORTED_OPTIONS = ("lora_bias", "target_parameters", "layer_replication", "alora_invocation_tokens")
_PREFIX = "base_model.model."


@dataclass(frozen=True)
class SavedAdapter:
    """An adapter's files on this machine.

    Attributes:
        commit: The Hub commit, or None for a local folder.
        settings: The content of adapter_config.json.
    """

    name: str
    folder: Path
    commit: str | None
    settings: dict[str, Any]

    @classmethod
    def open(cls, name: str, revision: str | None) -> SavedAdapter:
        """Locate or download an adapter and check its files, without importing torch.

        Raises:
            ModelError: If the files are missing or damaged, or are not those of a supported LoRA adapter.
        """
        source = hub.resolve(name, field="lora.adapter", revision=revision, files=(ADAPTER_CONFIG, ADAPTER_WEIGHTS))
        try:
            settings = dict(json.loads((source.path / ADAPTER_CONFIG).read_bytes()))
            check_weight_file(source.path / ADAPTER_WEIGHTS)
        except (OSError, ValueError, TypeError, RecursionError, ModelError) as error:
            raise ModelError(
                "This is not a complete peft adapter.",
                field="lora.adapter",
                found=f"{name}: {error.found if isinstance(error, ModelError) else error}",
                expected=f"a folder or Hub repository with {ADAPTER_CONFIG} and {ADAPTER_WEIGHTS}",
                next_step="Check the path. To get a run's adapter, use `trainingkit export RUN FOLDER`.",
            ) from error
        adapter = cls(name, source.path, source.commit, settings)
        adapter._check_options()
        return adapter

    def lora_settings(self) -> dict[str, Any]:
        """Return the keys of `[lora]` that the adapter determines."""
        flags = {key: bool(self.settings.get(f"use_{key}")) for key in ("rslora", "dora")}
        return {"rank": self.settings["r"], "alpha": float(self.settings["lora_alpha"]), **flags}

    def check_tokenizer(self, tokenizer: Any) -> None:
        """Raise ModelError if `tokenizer` lacks any added token of the tokenizer saved with the adapter."""
        try:
            entries = json.loads((self.folder / "tokenizer.json").read_bytes())["added_tokens"]
            added_tokens = {entry["content"]: entry["id"] for entry in entries}
        except OSError, ValueError, LookupError, TypeError, RecursionError:
            return
        vocabulary = tokenizer.get_vocab()
        if missing := [token for token, token_id in added_tokens.items() if vocabulary.get(token) != token_id]:
            raise ModelError(
                "Some of the adapter's added tokens are missing from this run's tokenizer or have different ids.",
                field="lora.adapter",
                found=repr(missing[:10]),
                next_step="Set data.added_tokens and data.special_tokens as in the adapter's run.",
            )

    def peft_config(self) -> Any:
        """Return the configuration to train with. It omits the modules that `load_modules` handles."""
        from peft import LoraConfig

        config = LoraConfig.from_pretrained(str(self.folder))
        config.inference_mode, config.init_lora_weights, config.modules_to_save = False, True, None
        config.base_model_name_or_path = config.revision = config.auto_mapping = None
        return config

    def load_modules(self, model: Any, tied: set[int]) -> set[str]:
        """Load the adapter's `modules_to_save`, such as a classification head, and return their names.

        Args:
            tied: The ids of shared parameters. peft unties those that it trains, which a merged model cannot express.
        """
        import torch

        from trainingkit.models.deferred import replace_data, values_of

        state, trained = model.state_dict(keep_vars=True), set()
        for key, tensor in self._read_tensors(adapters=False).items():
            name = key.removeprefix(_PREFIX).replace(".base_layer.", ".").replace(".token_adapter.", ".")
            target = state.get(name)
            if target is None or target.shape != tensor.shape:
                shape = "missing" if target is None else list(target.shape)
                raise self.mismatch_error(f"{name} is {list(tensor.shape)} in the adapter and {shape} in the model")
            is_trained = any(f".{each}." in f".{name}" for each in self.settings.get("modules_to_save") or ())
            if is_trained and id(target) not in tied:
                trained.add(name.rpartition(".")[0])
                if isinstance(target, torch.nn.Parameter):
                    replace_data(target, tensor.to(target.device, target.dtype))
                else:
                    target.copy_(tensor)
            elif _has_values(target) and not torch.equal(values_of(target).to(tensor.dtype), tensor):
                raise self._unsupported_error(f"its own copy of {name}")
        return trained

    def load_adapters(self, model: Any) -> None:
        """Load the adapters and token rows into the layers that `peft_config` added."""
        from peft import set_peft_model_state_dict

        if any(type(module).__name__ == "ParamWrapper" for module in model.modules()):
            raise self._unsupported_error("adapters on fused experts")
        if not _has_values(next(model.parameters())):
            return
        tensors = {key.removeprefix(_PREFIX): each for key, each in self._read_tensors(adapters=True).items()}
        try:
            if not self.settings.get("trainable_token_indices"):  # peft expects values for rows that this run adds.
                rows = {name: p for name, p in model.named_parameters() if "trainable_tokens_delta" in name}
                tensors |= {name.removesuffix(".default"): p.detach().clone() for name, p in rows.items()}
            result = set_peft_model_state_dict(model, tensors)
        except (RuntimeError, KeyError) as error:
            raise self.mismatch_error(" ".join(str(error).split())[:300]) from error
        if names := result.unexpected_keys:
            raise self.mismatch_error(f"the model has no place for {len(names)} tensors, such as {names[0]}")
        if names := [name for name in result.missing_keys if ".lora_" in name]:
            raise self.mismatch_error(f"the adapter lacks {len(names)} tensors, such as {names[0]}")

    def mismatch_error(self, found: str) -> ModelError:
        """Return the error for an adapter that was trained on another model."""
        return ModelError(
            "The adapter does not fit this model.",
            field="lora.adapter",
            found=found,
            expected=f"the adapter's base model, {self.settings.get('base_model_name_or_path')}",
            next_step="Use that model, with the labels and added tokens that the adapter was trained with.",
        )

    def _read_tensors(self, *, adapters: bool) -> dict[str, Tensor]:
        """Return the LoRA and trainable-token tensors if `adapters` is True, and all other tensors if it is False."""
        from trainingkit.compat.weight_files import open_weights, tensor_names

        with open_weights(self.folder / ADAPTER_WEIGHTS) as file:
            keys = [key for key in tensor_names(file) if (".lora_" in key or "trainable_tokens" in key) == adapters]
            return {key: file.get_tensor(key) for key in keys}

    def _check_options(self) -> None:
        settings = self.settings
        rank, alpha = settings.get("r"), settings.get("lora_alpha")
        is_supported = {
            "peft_type": settings.get("peft_type") == "LORA",
            "r": isinstance(rank, int) and rank > 0,
            "lora_alpha": isinstance(alpha, (int, float)) and alpha > 0,
            "bias": settings.get("bias", "none") == "none",
            "init_lora_weights": settings.get("init_lora_weights", True) in PLAIN_INITIALIZATIONS,
        } | {key: not settings.get(key) for key in UNSUPPORTED_OPTIONS}
        for key, supported in is_supported.items():
            if not supported:
                raise self._unsupported_error(f"{key} = {settings.get(key)!r:.100}")

    def _unsupported_error(self, feature: str) -> ModelError:
        return ModelError(
            "Training cannot continue from this kind of adapter.",
            field="lora.adapter",
            found=f"{self.name} with {feature}",
            expected="a LoRA, rsLoRA or DoRA adapter",
            next_step="Merge it with peft (merge_and_unload, then save_pretrained), and pass that folder as --model.",
        )


def _has_values(tensor: Tensor) -> bool:
    """Return whether a tensor has real values, unlike a meta or fake tensor."""
    return not tensor.is_meta and type(tensor).__name__ != "FakeTensor"
