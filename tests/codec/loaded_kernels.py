"""Train on two forked ranks for each case in the arguments, and print which kernels rank 0 has compiled or loaded.

This is a program, because the test workers have already imported Numba.
"""

import gc
import json
import os
import sys
import tempfile
import threading

import torch
import torch._dynamo  # DDP imports it, which each fork would repeat.
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.sync.build import build_sync


def loaded_kernels() -> list[str]:
    """Return the names of the disk-cached Numba kernels that this process has compiled or loaded."""
    if "numba" not in sys.modules:
        return []
    from numba.core.dispatcher import Dispatcher

    functions = [each for each in gc.get_objects() if issubclass(type(each), Dispatcher) and each.stats.cache_path]
    return sorted({each.py_func.__name__.rpartition("_")[0] for each in functions if each.signatures})


def train(rank: int, store: str, codec: str, bias: bool) -> None:
    """Run four backward passes. Rank 0 prints the loaded kernels and the thread that imported Numba."""
    importers = []

    def note_importer(event: str, arguments: tuple) -> None:
        if event == "import" and arguments[0] == "numba.core.config":
            importers.append(threading.current_thread().name)

    sys.addaudithook(note_importer)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    model = DistributedDataParallel(nn.Sequential(*(nn.Linear(256, 256, bias=bias) for _ in range(3))))
    sync = build_sync(model, codec, embeddings=True)
    for _ in range(4):
        model(torch.randn(8, 256)).square().mean().backward()
    if rank == 0:
        print(json.dumps({"kernels": loaded_kernels(), "importer": importers[:1]}), flush=True)
    sync.close()
    dist.barrier()


def main() -> None:
    torch.set_num_threads(1)
    for codec, bias in json.loads(sys.argv[1]):
        with tempfile.TemporaryDirectory() as folder:
            children = []
            for rank in range(2):
                children.append(os.fork())
                if not children[-1]:
                    try:
                        train(rank, f"{folder}/store", codec, bias)
                    except BaseException:
                        sys.excepthook(*sys.exc_info())
                        os._exit(1)
                    os._exit(0)
            assert [os.waitpid(child, 0)[1] for child in children] == [0, 0]


if __name__ == "__main__":
    main()
