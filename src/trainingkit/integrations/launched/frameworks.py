"""Give Lightning and Accelerate the job's layout, follow a Trainer's progress, and keep shards inside each host."""

from __future__ import annotations

import contextlib
import importlib
import os
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from trainingkit.cluster.network import connect_script_mesh
from trainingkit.cluster.rank import Place
from trainingkit.compat.trainer import replaced
from trainingkit.integrations.launched import best_checkpoint
from trainingkit.integrations.launched.messages import notify, refuse
from trainingkit.integrations.patching import after_import, require_target, wrapped

LIGHTNING_CLASSES = {
    "lightning.pytorch": "Trainer",
    "pytorch_lightning": "Trainer",
    "lightning.fabric": "Fabric",
    "lightning_fabric": "Fabric",
}
HYBRID_SHARDING = (
    'fully_shard(model, mesh=init_device_mesh(device, (hosts, gpus_per_host), mesh_dim_names=("replicate", "shard")))'
)


def set_layout(place: Place, hosts: int, undo: contextlib.ExitStack, *, has_gpu: bool) -> None:
    """Make the frameworks use all ranks, until `undo` closes."""
    if not (has_gpu or torch.accelerator.is_available()):
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")  # Otherwise Accelerate ignores torchrun's variables.

    def patch_lightning(package: Any) -> None:
        runner = getattr(package, LIGHTNING_CLASSES[package.__name__])
        undo.enter_context(wrapped(runner, "__init__", partial(_construct_lightning, place, hosts)))
        # Lightning multiplies hosts by devices in these two places, which is wrong if the hosts differ.
        sampling = property(lambda strategy: {"num_replicas": strategy.world_size, "rank": strategy.global_rank})
        require_target(package.strategies.DDPStrategy, "distributed_sampler_kwargs")
        undo.enter_context(replaced(package.strategies.DDPStrategy, "distributed_sampler_kwargs", sampling))
        environment = importlib.import_module(f"{package.__name__}.plugins.environments").TorchElasticEnvironment
        undo.enter_context(replaced(environment, "validate_settings", lambda *_, **__: None))
        if hosts > 1 and runner.__name__ == "Trainer":
            for method in ("test", "validate", "predict"):
                undo.enter_context(wrapped(runner, method, best_checkpoint.evaluate_best_in_lightning))

    for name in LIGHTNING_CLASSES:
        undo.enter_context(after_import(name, patch_lightning))
    if hosts > 1:
        best_checkpoint.send_before_trainer_loads(undo)


def _construct_lightning(
    place: Place, hosts: int, original: Callable[..., None], *arguments: Any, **options: Any
) -> None:
    """Pass the layout, which Lightning takes from its arguments and not from the launcher."""
    devices = options.get("devices", "auto")
    count = len(devices) if isinstance(devices, list | tuple) else devices
    nodes = options.get("num_nodes", 1)
    is_single_device = str(count) == "1" and nodes == 1 and options.get("strategy", "auto") == "auto"
    if not (is_single_device and dist.is_initialized()):  # After training, a script may test on one device.
        if count != place.local_world_size:
            options["devices"] = place.local_world_size
        options["num_nodes"] = hosts
        if is_single_device:
            notify(
                f"Warning: The script asks Lightning for one device, but `launch` runs it as DDP on {place.world_size} "
                f"ranks. Its global batch is {place.world_size} times as large, and it can hang if only rank 0 runs "
                'the model. If the script supports DDP, pass strategy="ddp" to Lightning.'
            )
        if (count, nodes) != (place.local_world_size, hosts):
            notify(f"Note: Lightning gets num_nodes={hosts} and devices={place.local_world_size} from `launch`.")
    original(*arguments, **options)


def follow_trainer(on_step: Callable[[int], None], undo: contextlib.ExitStack) -> None:
    """Call `on_step` with the number of steps left after each step of a transformers Trainer, until `undo` closes."""

    def end_step(original: Callable[..., Any], callback: Any, args: Any, state: Any, *rest: Any, **options: Any) -> Any:
        on_step(state.max_steps - state.global_step)
        return original(callback, args, state, *rest, **options)

    def patch_callbacks(module: Any) -> None:
        undo.enter_context(wrapped(module.DefaultFlowCallback, "on_step_end", end_step))

    undo.enter_context(after_import("transformers.trainer_callback", patch_callbacks))


def restrict_sharding(place: Place, host_of_rank: Sequence[str], undo: contextlib.ExitStack) -> None:
    """Refuse DeepSpeed, and FSDP whose shards are on several hosts, until `undo` closes.

    `fully_shard` without a mesh shards inside each host instead, and replicates between the hosts.
    """
    first_rank = place.rank - place.local_rank
    local_ranks = set(range(first_rank, first_rank + place.local_world_size))

    def shard(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        mesh = options.get("mesh") or options.get("device_mesh")
        group = options.get("process_group") if mesh is None else mesh.get_group(mesh.ndim - 1)
        if not isinstance(group, dist.ProcessGroup) or not local_ranks.issuperset(dist.get_process_group_ranks(group)):
            _refuse_library("FSDP")
        return original(*arguments, **options)

    meshes: dict[object, object] = {}  # by default group

    def fully_shard(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if options.get("mesh") is None:
            if dist.group.WORLD not in meshes:
                mesh = _make_hybrid_mesh(host_of_rank)  # This may create the default group.
                meshes[dist.group.WORLD] = mesh
            options["mesh"] = meshes[dist.group.WORLD]
        return shard(original, *arguments, **options)

    def patch_fsdp(module: Any) -> None:
        undo.enter_context(wrapped(module, "fully_shard", fully_shard))
        undo.enter_context(wrapped(module.FullyShardedDataParallel, "__init__", shard))

    def patch_deepspeed(module: Any) -> None:
        undo.enter_context(wrapped(module, "initialize", partial(_refuse_library, "DeepSpeed")))

    undo.enter_context(after_import("torch.distributed.fsdp", patch_fsdp))
    undo.enter_context(after_import("deepspeed", patch_deepspeed))


def _make_hybrid_mesh(host_of_rank: Sequence[str]) -> object:
    """Return a mesh with one replica per host. All ranks must call this."""
    workers = list(Counter(host_of_rank).values())
    if len(set(workers)) > 1:
        refuse(
            "FSDP needs the same number of workers on every invited host, because each host shards its own replica.",
            found=f"{' + '.join(map(str, workers))} workers",
            next_step=f"Pass --workers {min(workers)} on every host.",
        )
    notify(
        "Note: `fully_shard` was given no mesh, so each host shards its own replica of the model. "
        "Sharding across hosts would send all weights in every step."
    )
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    device_type = "cpu" if accelerator is None else accelerator.type
    return connect_script_mesh(device_type, {"replicate": len(workers), "shard": workers[0]})


def _refuse_library(name: str, /, *_: object, **__: object) -> NoReturn:
    refuse(
        f"{name} cannot run across invited hosts in this form, because its traffic cannot be compressed.",
        next_step=f"Use DDP, or shard with FSDP2 inside each host: {HYBRID_SHARDING}. On a fast private network, you "
        "can use --trusted-network instead. If the model fits on no host, a recipe can pool their memory "
        "(docs/reference/parallel.md).",
    )
