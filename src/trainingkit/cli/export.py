"""`trainingkit export`: write the model of a run in a format that other programs load."""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from cyclopts import Parameter

from trainingkit.cli.options import Flag, Location, choose_run, is_run_name, local_runs
from trainingkit.cli.output import announce_loading
from trainingkit.cli.progress import display_progress
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import as_url, is_url

if TYPE_CHECKING:
    from trainingkit.trainer.trained.load import TrainedModel


def _choose_run_and_output(run: Path | None, output: Path | None, *, uploads: bool) -> tuple[RunFolder, Path | None]:
    """Resolve the two positional arguments. If there is only one run, a single new name is the output."""
    is_new_name = run is not None and len(run.parts) == 1 and not run.exists()
    if run is not None and is_new_name and output is None and not (uploads or is_run_name(run)):
        names = [each.root.name for each in local_runs()]
        if len(names) == 1 and not difflib.get_close_matches(str(run), names):  # That would be a mistyped RUN.
            return choose_run(None), run
    return choose_run(run), output


def _default_output(run: RunFolder) -> Path:
    from trainingkit.core.bucket_state import is_view, own_url

    return Path(f"{own_url(run)}/export") if is_view(run) else run.root / "export"


def export(
    run: Location = None,
    output: Location = None,
    *,
    step: int | None = None,
    best: Flag = False,
    merge: Flag = False,
    dtype: Literal["auto", "fp32", "bf16", "fp16"] = "auto",
    gguf: Annotated[list[str] | None, Parameter(consume_multiple=(0, 1), negative="", metavar="[TYPE]")] = None,
    llama_cpp: Annotated[Path | None, Parameter(env_var="LLAMA_CPP")] = None,
    push_to_hub: str | None = None,
    public: Flag = False,
) -> int:
    """Write a run's trained model as a folder that transformers loads.

    A fine-tune's folder is a copy of its base model's, with what training changed and a model card. A LoRA run
    is exported as a peft adapter unless you pass --merge. The training data is not required.

    Examples:
      trainingkit export my-model --merge
      trainingkit export runs/finetune-20261130-120000 my-model --merge
      trainingkit export runs/finetune-20261130-120000 my-adapter --best
      trainingkit export runs/finetune-20261130-120000 my-model --gguf q8_0 --llama-cpp ~/llama.cpp
      trainingkit export runs/finetune-20261130-120000 my-model --merge --push-to-hub me/my-model

    Then, in Python: transformers.AutoModelForCausalLM.from_pretrained("my-model")

    Parameters
    ----------
    run
        The run folder, its name or its URL. Default: the only run below the current folder. A single new name
        is taken as OUTPUT.
    output
        A new or empty folder, which may be a URL. Default: RUN/export.
    step
        Export the snapshot of this step. Default: the newest intact snapshot.
    best
        Export the snapshot with the lowest validation loss (see snapshot.keep_best).
    merge
        Merge the LoRA adapters into the base model and write the complete model.
    dtype
        The dtype of the saved weights. "auto" is the pretrained model's dtype, or fp32 for an adapter or a model
        trained from scratch. It is also fp32 if rounding would undo over 3% of what training gained, unless --gguf
        names a type.
    gguf
        Also write a GGUF file and a Modelfile for Ollama. This implies --merge. The type is optional: auto (16 bits,
        or f32 by the rule of --dtype), f32, f16, bf16 or q8_0, and with llama-quantize also q6_k, q5_k_m, q4_k_m and
        others.
    llama_cpp
        A checkout of llama.cpp, for --gguf. Default: look for convert_hf_to_gguf.py on the PATH.
    push_to_hub
        Upload the folder to this repository on the Hugging Face Hub, NAME or OWNER/NAME. It is created as private.
    public
        Create a public repository, or upload to one that exists.
    """
    from trainingkit.report.next_step import warn_if_unfinished

    folder, output = _choose_run_and_output(run, output, uploads=push_to_hub is not None)
    if public and push_to_hub is None:
        raise ConfigError("`--public` needs a repository.", field="--public", next_step="Add --push-to-hub NAME.")
    if step is None:
        warn_if_unfinished(folder)
    announce_loading("PyTorch and the model")
    from trainingkit.config.recipe import load_run_recipe
    from trainingkit.core.url_files import uploaded_folder
    from trainingkit.models.export import ADAPTER_MODEL_CONFIG, output_folder
    from trainingkit.models.gguf import find_llama_cpp, write_gguf
    from trainingkit.models.partial_checkpoint import allow_absent_files
    from trainingkit.trainer.trained.export import export_model
    from trainingkit.trainer.trained.load import load_trained
    from trainingkit.trainer.trained.publish import create_repository

    programs = None if gguf is None else find_llama_cpp(",".join(gguf) or "auto", llama_cpp)
    output = output or _default_output(folder)
    url = as_url(output) if is_url(output) else None
    with uploaded_folder(url, field="--output") if url else contextlib.nullcontext(output) as target:
        with output_folder(target) as staging:
            needs_base = merge or programs is not None or not load_run_recipe(folder).lora.rank
            with contextlib.nullcontext() if needs_base else allow_absent_files():
                trained = load_trained(folder.root, step=step, best=best, deferred=True)
            repository = None if push_to_hub is None else create_repository(push_to_hub, public=public)
            merge = merge or (programs is not None and trained.recipe.lora.rank > 0)
            if programs is not None and dtype == "auto" and programs.kind in ("f32", "f16"):
                dtype = "fp32"  # Rounding to the base's bf16 first would waste the precision of these types.
            may_widen = programs is None or programs.kind == "auto"
            is_adapter, is_widened = export_model(
                trained, staging, merge=merge, dtype=dtype, notify=print_line, may_widen=may_widen
            )
            if programs is not None and is_widened:
                programs = dataclasses.replace(programs, kind="f32")
        print_line(f"{'Adapter' if is_adapter else 'Model'} of step {trained.step}: {url or target}")
        if is_adapter:
            print_line("Loading it requires peft and the base model. Use --merge for a standalone model.")
            if trained.info.classes is not None and trained.recipe.lora.rank:
                print_line(
                    f"Load the base model with {ADAPTER_MODEL_CONFIG}, which has the labels: see docs/guides/export.md."
                )
        if programs is not None:
            with display_progress(patience_s=0.0) as show:
                file = write_gguf(
                    target, programs, end_of_turn_id=trained.info.end_of_turn_id, notify=print_line, show=show
                )
            print_line(f"GGUF: {f'{url}/{file.name}' if url else file}")
            if programs.kind.startswith("q") or (dtype == "fp32" and programs.kind != "f32"):
                print_line("Note: This type rounds the weights, and the effect was not measured. --gguf f32 is exact.")
            if url is None:
                print_line(f"For Ollama: ollama create my-model -f {shlex.quote(str(target / 'Modelfile'))}")
        if repository is not None:
            _push(target, repository, trained, is_adapter=is_adapter, public=public)
        if url is not None:
            print_line(f"Uploading to {url}.")
    return 0


def _push(target: Path, repository: str, trained: TrainedModel, *, is_adapter: bool, public: bool) -> None:
    from trainingkit.trainer.trained.publish import upload, withheld_files

    if is_adapter and trained.recipe.model_section().hub_commit() is None:
        print_line("Note: The adapter's base model is a local folder, which those who download the adapter also need.")
    if withheld := withheld_files(target):
        print_line(f"Note: These files from the base's folder may be private, and are not uploaded: {withheld}")
    file_count = sum(path.is_file() for path in target.rglob("*")) - len(withheld)
    print_line(f"Uploading {file_count} files to {repository}")
    page = upload(target, repository, message=f"Upload step {trained.step} with TrainingKit")
    print_line(f"{'Public' if public else 'Private'} repository: {page}")
