"""Generate text with a run's model or an export, for `trainingkit chat`, `eval.prompt` and `eval.answers`."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch

from trainingkit.cluster.machine import available_memory
from trainingkit.compat.transformers import allow_trainable_rows
from trainingkit.config.recipe import Recipe
from trainingkit.core import hub
from trainingkit.core.errors import ModelError
from trainingkit.core.units import format_bytes
from trainingkit.data.conversations import Conversation
from trainingkit.device import allocated_bytes, is_gpu, reserved_bytes, unreserved_bytes
from trainingkit.models.context_length import accepted_positions
from trainingkit.models.deferred_loading import can_defer, from_pretrained_deferred
from trainingkit.models.export import ADAPTER_CONFIG, ADAPTER_MODEL_CONFIG
from trainingkit.models.export_files import (
    CARD,
    GENERATION_CONFIG,
    TOKENIZER_FILES,
    Prompting,
    load_tokenizer,
    read_json,
)
from trainingkit.models.kinds.hf import HfSection
from trainingkit.models.model_folder import model_folder, read_config
from trainingkit.models.quiet_loading import without_progress_bars
from trainingkit.models.streaming import load_within, retry_with_streaming, weight_stream
from trainingkit.models.token_rows import avoid_merged_weights, grow_vocabulary
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.precision.override import weights_in_fp32
from trainingkit.tasks.chat_template import ChatTemplate, usable_template
from trainingkit.tasks.replies import Reply, ReplyParser
from trainingkit.trainer.memory_model import streams_weights
from trainingkit.trainer.trained.export import run_preprocessor, run_prompting
from trainingkit.trainer.trained.load import TrainedModel
from trainingkit.trainer.trained.publish import read_card_metadata

MAX_NEW_TOKENS = 200
MAX_SECONDS = 60.0
TEMPERATURE = 0.7
BYTES_PER_PARAMETER = 6
"""Generation on a CPU holds the whole model in fp32. The rest is room for loading it."""
STREAMING_BYTES = 200_000_000
"""With less free memory than this, not even a model with streamed weights is loaded."""
WEIGHTS_SHARE = 0.85
"""The share of a device's free memory that weights may take. The rest is for the key-value cache."""

Message = dict[str, Any]


class _ByteTokenizer:
    """The tokenizer of a model that was trained on raw bytes."""

    chat_template = eos_token_id = pad_token_id = None

    def encode(self, text: str) -> list[int]:
        return list(text.encode(errors="replace"))

    def decode(self, ids: list[int], **_options: Any) -> str:
        return bytes(token for token in ids if token < 256).decode(errors="replace")


@dataclass(frozen=True)
class TextModel:
    """A causal language model with what it needs to generate text.

    Attributes:
        is_chat: Whether prompts go through the chat template. Otherwise the model continues them.
        settings: The contents of generation_config.json.
        context: The largest number of tokens in a sequence, if there is a limit.
        base: The folder or Hub name of the model that this one was trained from, and its revision, if known.
        scope: Returns the context in which the model computes.
        prompting: The default system prompt and the tools.
    """

    model: Any
    tokenizer: Any
    is_chat: bool
    settings: dict[str, Any]
    context: int | None
    base: tuple[str, str | None] | None = None
    scope: Callable[[], AbstractContextManager[object]] = contextlib.nullcontext
    prompting: Prompting = field(default_factory=Prompting)

    @cached_property
    def template(self) -> ChatTemplate | None:
        """The chat template, or None if prompts do not use one or its syntax cannot be inferred."""
        return usable_template(self.tokenizer, fixed_date=self.prompting.fixed_date) if self.is_chat else None

    @cached_property
    def parser(self) -> ReplyParser | None:
        """The parser for the template's answers."""
        return ReplyParser(self.template) if self.template else None

    def decode(self, ids: list[int]) -> str:
        """Return the text of `ids`, with special tokens."""
        return self.tokenizer.decode(ids, clean_up_tokenization_spaces=False)

    def parse(self, prompt: list[int], text: str, *, partial: bool = False) -> Reply:
        """Split the text that follows `prompt` into reasoning, answer and tool calls. See `ReplyParser.parse`."""
        return self.parser.parse(self.decode(prompt[-64:]), text, partial=partial) if self.parser else Reply(text)

    def encode(self, messages: list[Message]) -> list[int]:
        """Tokenize `messages` as a chat prompt. For a model that is not a chat model, tokenize only the last one."""
        if not self.is_chat:
            return self.tokenizer.encode(messages[-1]["content"])
        from jinja2 import TemplateError

        if self.prompting.system and messages[0]["role"] not in ("system", "developer"):
            messages = [{"role": "system", "content": self.prompting.system}, *messages]
        tools = self.prompting.tools or None
        try:
            if self.template is None:
                return self.tokenizer.apply_chat_template(
                    messages, tools, add_generation_prompt=True, return_dict=False
                )
            chat = self.template.adapt(Conversation(messages, tools))
            text = self.template.render(chat, chat.messages, prompt=True)
            return self.tokenizer.encode(text, add_special_tokens=False, verbose=False)
        except (TemplateError, ValueError) as error:
            advice = "Omit --system." if messages[0]["role"] == "system" else "Check the model's chat template."
            raise ModelError(
                f"The chat template rejected these messages: {error.__cause__ or error}", next_step=advice
            ) from error

    def generate(
        self,
        ids: list[int],
        *,
        max_new_tokens: int,
        temperature: float | None = None,
        max_seconds: float | None = None,
        on_text: Callable[[str], object] = len,
    ) -> tuple[str, bool]:
        """Return the text that follows `ids`, with its special tokens, and whether a stop token ended it.

        Args:
            temperature: 0 decodes greedily. By default, the model's generation settings apply.
            on_text: Receives the text in pieces, as it is generated.

        Raises:
            ModelError: If `ids` fill the context.
        """
        max_tokens = min(max_new_tokens, self.context - len(ids)) if self.context else max_new_tokens
        if max_tokens < 1:
            raise ModelError(f"The prompt fills the context of {self.context} tokens.", next_step="Shorten it.")
        options = {key: self.settings[key] for key in ("repetition_penalty",) if self.settings.get(key)}
        sample = bool(self.settings.get("do_sample")) if temperature is None else temperature > 0
        if sample:
            filters = {key: self.settings.get(key) for key in ("top_k", "top_p", "min_p")}
            options |= {key: value for key, value in filters.items() if value is not None}  # top_k = 0 disables top-k.
            options["temperature"] = temperature or self.settings.get("temperature") or 1.0
        from transformers import GenerationConfig

        stops = self.settings["eos_token_id"]
        self.model.generation_config = GenerationConfig(
            max_new_tokens=max_tokens,
            max_time=max_seconds,
            do_sample=sample,
            use_cache=True,
            eos_token_id=stops or None,
            pad_token_id=stops[0] if stops else 0,
            **options,
        )
        stream = _Stream(self.tokenizer, [] if self.is_chat else ids[-4:], stops, on_text)

        def generate_rest() -> int:
            """Generate the remaining tokens, keeping any from before an out-of-memory error. Return the last token."""
            inputs = torch.tensor([ids + stream.restart()], device=self.model.device)
            self.model.generation_config.max_new_tokens = max(1, max_tokens - len(stream.generated))
            with torch.no_grad(), self.scope():
                output = self.model.generate(input_ids=inputs, attention_mask=torch.ones_like(inputs), streamer=stream)
            return output[0, -1].item()

        last = retry_with_streaming(self.model, generate_rest)
        if weights := weight_stream(self.model):  # A model to compare with may need the memory next.
            weights.reset()
        return stream.text, last in stops


class _Stream:
    """Decodes tokens as `generate` produces them. Unlike `TextStreamer`, it hides exactly the stop tokens.

    Args:
        before: Tokens that precede the text, which decide whether it starts with a space.
    """

    def __init__(self, tokenizer: Any, before: list[int], stops: list[int], on_text: Callable[[str], object]) -> None:
        self.text = ""
        self.generated: list[int] = []
        self._tokenizer, self._stops, self._on_text = tokenizer, stops, on_text
        self._ids, self._shown = list(before), len(before)
        self._has_prompt = False

    def restart(self) -> list[int]:
        """Prepare for another call of `generate`, and return the tokens generated so far."""
        self._has_prompt = False
        return self.generated

    def put(self, tokens: torch.Tensor) -> None:
        if self._has_prompt:
            self.generated += tokens.tolist()
            self._ids += [token for token in tokens.tolist() if token not in self._stops]
            self._emit_new_text(complete=False)
        self._has_prompt = True

    def end(self) -> None:
        self._emit_new_text(complete=True)

    def _emit_new_text(self, *, complete: bool) -> None:
        old, new = self._decode(self._ids[: self._shown]), self._decode(self._ids)
        # A character can span several tokens, and is shown once it is whole.
        if len(new) > len(old) and (complete or not new.endswith("\N{REPLACEMENT CHARACTER}")):
            self.text += new[len(old) :]
            self._on_text(new[len(old) :])
            self._ids = self._ids[self._shown :]
            self._shown = len(self._ids)

    def _decode(self, ids: list[int]) -> str:
        return self._tokenizer.decode(ids, clean_up_tokenization_spaces=False)


def from_run(trained: TrainedModel) -> TextModel:
    """Prepare a run's model for generation.

    Raises:
        ModelError: If the model is not a causal language model of transformers, or the run has no tokenizer.
    """
    model: Any = trained.model.eval()
    _check_can_generate(model)
    info, section = trained.info, trained.recipe.model_section()
    tokenizer = run_preprocessor(trained) or (_ByteTokenizer() if info.bytes_per_token == 1.0 else None)
    if tokenizer is None:
        raise ModelError("The run has no tokenizer.", next_step="Generate from token ids with transformers.")
    pretrained = section.is_pretrained()
    prompting, stops = run_prompting(info, tokenizer), (info.end_of_turn_id, info.end_of_call_id)
    return TextModel(
        model,
        tokenizer,
        is_chat=bool(tokenizer.chat_template and (info.is_chat or info.objective == "sft")),
        settings=_generation_settings(model, tokenizer, section.pretrained_folder(), *stops),
        prompting=prompting,
        context=_context_length(model) if pretrained else info.seq_len,  # A new model has never seen a later position.
        base=(str(trained.recipe.model["path"]), section.hub_commit()) if pretrained else None,
        scope=trained.compute.forward if is_gpu(trained.device) else _upcast_for_cpu(trained),
    )


def from_folder(
    name: str, device: torch.device, *, revision: str | None = None, base: str | None = None, like: Any = None
) -> TextModel:
    """Load a complete model from a folder or the Hub, or an adapter from a folder.

    Args:
        base: Replaces the base model that an adapter names.
        like: The tokenizer to use if the model has none.

    Raises:
        ModelError: If it cannot be loaded or is not a causal language model.
    """
    folder = Path(name)
    adapter = read_json(folder / ADAPTER_CONFIG)
    if adapter:
        origin = (base, None) if base else (adapter["base_model_name_or_path"], adapter.get("revision"))
        base_folder = _download(*origin)
    else:
        folder = base_folder = _download(name, revision)
        card = read_card_metadata(folder / CARD)
        named = card.get("base_model")
        origin = (named, card.get("base_model_revision")) if isinstance(named, str) else None
    with_tokenizer = [each for each in (folder, base_folder) if hub.matching_files(each, TOKENIZER_FILES)]
    config = read_config(base_folder)
    if not with_tokenizer and like is None and getattr(config, "vocab_size", None) != 256:
        raise ModelError("The model has no tokenizer.", found=name, next_step="Copy its files into that folder.")
    tokenizer = load_tokenizer(with_tokenizer[0], config) if with_tokenizer else like or _ByteTokenizer()
    model = _load(base_folder, config, folder if adapter else None, device)
    settings = _generation_settings(model, tokenizer, folder if (folder / GENERATION_CONFIG).is_file() else base_folder)
    is_chat, prompting = bool(tokenizer.chat_template), Prompting.load(folder)
    return TextModel(model, tokenizer, is_chat, settings, _context_length(model), origin, prompting=prompting)


def base_of(tuned: TextModel, name: str | None) -> TextModel:
    """Return the model that `tuned` was trained from, or the model `name`. LoRA needs no second copy of the weights.

    Raises:
        ModelError: If the base is not known or cannot be loaded.
    """
    origin = (name, None) if name else tuned.base
    if origin is None:
        raise ModelError(
            "This model names no base model to compare with.",
            field="--compare",
            next_step="Name one with --base FOLDER_OR_HUB_NAME.",
        )
    if not shares_base(tuned) or origin != tuned.base:
        if stream := weight_stream(tuned.model):
            stream.release(sum(each.nbytes for each in tuned.model.parameters()) - _weights_room(tuned.model.device))
        base = from_folder(origin[0], tuned.model.device, revision=origin[1], like=tuned.tokenizer)
    else:
        folder, layers = model_folder(Path(origin[0]), origin[1]), _adapter_layers(tuned)
        tokenizer = load_tokenizer(folder) if hub.matching_files(folder, TOKENIZER_FILES) else tuned.tokenizer
        base = dataclasses.replace(
            tuned,
            tokenizer=tokenizer,
            settings=_generation_settings(tuned.model, tokenizer, folder),
            scope=lambda: _without_adapters(layers, tuned.scope()),
        )
    if tuned.is_chat and not base.tokenizer.chat_template:
        base.tokenizer.chat_template = tuned.tokenizer.chat_template
    return dataclasses.replace(base, is_chat=tuned.is_chat, prompting=tuned.prompting)


def shares_base(tuned: TextModel) -> bool:
    """Return whether only LoRA matrices were trained, so that disabling them gives the base model."""
    adapters = {id(p) for layer in _adapter_layers(tuned) for name, p in layer.named_parameters() if "lora_" in name}
    return bool(adapters) and all(id(p) in adapters for p in tuned.model.parameters() if p.requires_grad)


def check_memory(parameters: int, recipe: Recipe | None = None) -> None:
    """Raise `ModelError` if a model of this size would exhaust the host's memory. An OOM kill cannot be caught."""
    needed, available = BYTES_PER_PARAMETER * parameters, available_memory()
    if recipe and streams_weights(recipe):
        needed = min(needed, STREAMING_BYTES)
    if needed > available:
        raise ModelError(
            f"Generating text needs {format_bytes(needed)} of memory, and {format_bytes(available)} is free.",
            next_step="Export the model, and generate with transformers.",
        )


def generate_sample(trained: TrainedModel, prompt: str) -> str:
    """Return `prompt` and its continuation, or a chat model's answer on the next line, sampled with the run's seed.

    Raises:
        ModelError: If the model cannot generate text, or the prompt fills its context.
    """
    model = from_run(trained)
    ids = model.encode([{"role": "user", "content": prompt}])
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(trained.recipe.run.seed)
        text, _ = model.generate(ids, max_new_tokens=MAX_NEW_TOKENS, temperature=TEMPERATURE, max_seconds=MAX_SECONDS)
    return f"{prompt}\n{model.parse(ids, text)}" if model.is_chat else prompt + text


def _weights_room(device: torch.device) -> int:
    """Return the bytes that further weights may take on a device."""
    if not is_gpu(device):
        return int(WEIGHTS_SHARE * available_memory())
    return int(WEIGHTS_SHARE * (unreserved_bytes(device) + reserved_bytes(device) - allocated_bytes(device)))


def _upcast_for_cpu(trained: TrainedModel) -> Callable[[], AbstractContextManager[object]]:
    """Return a context factory that runs the model in fp32. If memory allows, upcast its weights in place instead."""
    model, stream = trained.model, weight_stream(trained.model)
    upcast_bytes = sum(2 * each.nbytes for each in model.parameters() if each.element_size() == 2)
    if stream and (
        stream.streamed_bytes or trained.recipe.memory.budget or upcast_bytes > _weights_room(trained.device)
    ):
        return partial(weights_in_fp32, model)
    model.float()
    return contextlib.nullcontext


def _adapter_layers(model: TextModel) -> list[Any]:
    return [module for module in model.model.modules() if hasattr(module, "lora_A")]


@contextlib.contextmanager
def _without_adapters(layers: list[Any], scope: AbstractContextManager[object]) -> Iterator[None]:
    for layer in layers:
        layer.enable_adapters(False)
    try:
        with scope:
            yield
    finally:
        for layer in layers:
            layer.enable_adapters(True)


def _download(name: str, revision: str | None) -> Path:
    section = HfSection(path=Path(name), revision=revision)
    section.download()
    return section.pretrained_folder()


def _load(folder: Path, config: Any, adapter: Path | None, device: torch.device) -> Any:
    """Load a checkpoint with its own class, or with the class that `adapter` was trained on."""
    import transformers

    trained_on = read_json(adapter / ADAPTER_MODEL_CONFIG) if adapter else {}
    if trained_on.get("model_type") == config.get_text_config().model_type != config.model_type:
        config = config.get_text_config()
    named = [getattr(transformers, name, None) for name in config.architectures or ()]
    loader: Any = named[0] if named and named[0] is not None else transformers.AutoModelForCausalLM
    options = {"dtype": torch.float32 if device.type == "cpu" else "auto", "use_safetensors": True}
    room, stored_bytes = _weights_room(device), sum(path.stat().st_size for path in folder.glob("*.safetensors"))
    streams = (
        any(each is loader for each in named)
        and can_defer(folder, config)
        and stored_bytes * (1 if is_gpu(device) else 3) > room
    )
    try:
        with without_progress_bars():
            if streams:
                dtype = (is_gpu(device) and config.dtype) or torch.float32
                model = from_pretrained_deferred(loader, folder, config=config, dtype=dtype)[0].requires_grad_(False)
            else:
                options |= {"local_files_only": True, "use_kernels": False, "trust_remote_code": False}
                model = loader.from_pretrained(folder, config=config, **options)
        _check_can_generate(model)
        if adapter is not None:
            model = _add_adapter(model, adapter, trained_on.get("text_config", trained_on).get("vocab_size"))
    except (OSError, ValueError, RuntimeError, ImportError) as error:
        raise ModelError(
            f"The model cannot be loaded: {error}",
            found=str(adapter or folder),
            next_step="Name a run, a folder that `trainingkit export` wrote, or a causal language model.",
        ) from error
    if streams:
        blocks = model_blocks(model, outline_model(model))
        load_within(model, device, room, blocks=blocks, frozen=dict(model.named_parameters()))
    return model.to(device).eval()


def _add_adapter(model: Any, adapter: Path, vocab_size: int | None) -> Any:
    from peft import PeftModel

    if read_json(adapter / ADAPTER_CONFIG).get("task_type") == "SEQ_CLS":
        _check_can_generate(None)
    if vocab_size and vocab_size > model.config.get_text_config().vocab_size:
        grow_vocabulary(model, vocab_size)
    allow_trainable_rows(model.get_output_embeddings())
    # As in training, `requires_grad` then marks what the adapter changes.
    model = PeftModel.from_pretrained(model, str(adapter), is_trainable=True, torch_device="cpu").get_base_model()
    avoid_merged_weights(model)
    return model


def _check_can_generate(model: Any) -> None:
    if not hasattr(model, "can_generate") or not model.can_generate() or model.config.is_encoder_decoder:
        raise ModelError(
            "Text generation needs a causal language model from transformers.",
            next_step="Use other models through transformers.pipeline, after `trainingkit export`.",
        )


def _context_length(model: Any) -> int | None:
    return accepted_positions(model.config.get_text_config())


def _generation_settings(model: Any, tokenizer: Any, folder: Path | None, *trained_stops: int | None) -> dict[str, Any]:
    """Return the generation settings in `folder`, with a list of all stop tokens."""
    settings: dict[str, Any] = {}
    with contextlib.suppress(ValueError):  # transformers also ignores a damaged file.
        settings = read_json(folder / GENERATION_CONFIG) if folder else {}
    eos = settings.get("eos_token_id", getattr(model.config.get_text_config(), "eos_token_id", None))
    stops = [*trained_stops, *(eos if isinstance(eos, list) else [eos]), tokenizer.eos_token_id]
    return settings | {"eos_token_id": [id_ for id_ in dict.fromkeys(stops) if id_ is not None]}
