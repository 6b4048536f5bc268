"""Scripts that are written for torchrun, and know nothing of `launch`."""

HEADER = """
import copy, json, os, signal, sys, time
from pathlib import Path
import torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])

def show(value):
    os.write(1, f"\\nRESULT {RANK} {json.dumps(value)}\\n".encode())

def flat(model):
    return torch.cat([each.detach().flatten() for each in model.parameters()])

def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 64))

def batch(step, rank=RANK):
    return torch.randn(8, 64, generator=torch.Generator().manual_seed(100 * step + rank))

def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        (model(batch(step)) - batch(step)).square().mean().backward()
        optimizer.step()
"""

COLLECTIVES = """
from torch.distributed.device_mesh import init_device_mesh

os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="12355")
dist.init_process_group("nccl", rank=RANK, world_size=RANKS)
own = torch.tensor([float(RANK)])
mean, gathered, part, swapped = own.clone(), torch.empty(3), torch.empty(1), torch.empty(3)
dist.all_reduce(mean, dist.ReduceOp.AVG)
dist.all_gather_into_tensor(gathered, own)
dist.reduce_scatter_tensor(part, gathered.clone())
dist.all_to_all_single(swapped, own.repeat(3))
assert (mean.item(), gathered.tolist(), part.item(), swapped.tolist()) == (1, [0, 1, 2], 3 * RANK, [0, 1, 2])
ends = dist.new_group([0, 2], backend="nccl")
if RANK != 1:
    dist.all_reduce(own, group=ends)
    assert own.item() == 2
dist.barrier(init_device_mesh("cpu", (3, 1)).get_group(0))
dist.destroy_process_group()
dist.init_process_group(init_method="tcp://localhost:23456", rank=RANK, world_size=RANKS)

model, oracle = DDP(network(RANK)), network(0)
train(model, torch.optim.SGD(model.parameters(), 0.1), range(5))
optimizer = torch.optim.SGD(oracle.parameters(), 0.1)
for step in range(5):
    x = torch.cat([batch(step, rank) for rank in range(3)])
    optimizer.zero_grad()
    (oracle(x) - x).square().mean().backward()
    optimizer.step()
torch.testing.assert_close(flat(model), flat(oracle))
names = "LOCAL_RANK LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_RANK TORCHELASTIC_RESTART_COUNT".split()
show([*(int(os.environ[name]) for name in names), Path("data/text").read_text(), *sys.argv[1:]])
dist.destroy_process_group()
"""

LOOPS = """
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

def with_own_hook(model, **options):
    model = DDP(model, **options)
    model.register_comm_hook(None, allreduce_hook)
    return model

def plain(wrap):
    model = wrap(network())
    if RANK == 0:
        with torch.no_grad():
            model(batch(0))
    train(model, torch.optim.SGD(model.parameters(), 0.1), range(12))
    return copy.deepcopy(model)

def scaled(wrap):
    model, scaler = wrap(network()), torch.amp.GradScaler("cpu", growth_interval=3, backoff_factor=2**-10)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(12):
        optimizer.zero_grad()
        with model.no_sync():
            scaler.scale(model(batch(50 + step)).square().mean()).backward()
        overflow = float("inf") if (step, RANK) == (5, 1) else 1.0
        scaler.scale(overflow * model(batch(step)).square().mean()).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
    return model

def unused(wrap):
    model = network()
    model[0].spare = nn.Parameter(torch.ones(64, 64))
    model = wrap(model, find_unused_parameters=True)
    train(model, torch.optim.SGD(model.parameters(), 0.1), range(12))
    del model.module[0].spare
    return model

def gan(wrap):
    generator, critic = wrap(network()), wrap(network(1))
    optimizers = [torch.optim.SGD(each.parameters(), 0.1) for each in (generator, critic)]
    for step in range(12):
        fake = generator(batch(step))
        optimizers[1].zero_grad()
        critic(fake.detach()).square().mean().backward()
        optimizers[1].step()
        optimizers[0].zero_grad()
        (critic(fake) - 1).square().mean().backward()
        optimizers[0].step()
    return generator

def compiled(wrap):
    model = torch.compile(wrap(network()), backend="aot_eager")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    optimizer.step = torch.compile(optimizer.step, backend="aot_eager")
    train(model, optimizer, range(12))
    return model

def compiled_first(wrap):
    model = wrap(torch.compile(network(), backend="aot_eager"), static_graph=True)
    train(model, torch.optim.SGD(model.parameters(), 0.1), range(12))
    return model

def by_hand(wrap):
    model = wrap(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(12):
        optimizer.zero_grad()
        (model.module(batch(step)) - batch(step)).square().mean().backward()
        for each in model.parameters():
            dist.all_reduce(each.grad.div_(RANKS))
        optimizer.step()
    return model

def with_compress(model):
    import trainingkit
    model = DDP(model)
    trainingkit.compress(model, "all|bf16")
    return model

def error(model, exact):
    return float((flat(model) - flat(exact)).norm() / (flat(exact) - flat(network())).norm())

dist.init_process_group("gloo")
errors = {name: error(globals()[name](DDP), globals()[name](with_own_hook)) for name in sys.argv[1:]}
exact = by_hand(DDP)
show(errors | {"own hook": error(plain(with_own_hook), exact), "compress": error(plain(with_compress), exact)})
dist.destroy_process_group()
"""

IN_PROJECT = """
import shoplib

own = Path(f"../out/step-1/optimizer-{RANK}")
if "--resume" in sys.argv:
    show([shoplib.NAME, os.environ["GOAL"], own.read_text(), os.listdir("../classes")])
else:
    own.parent.mkdir()
    own.write_text(str(RANK))
"""
SAVING_TOKEN = """
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
    state = torch.load("out/last.pt")
    show([state["weight"].item(), state["token"]])
elif os.environ["RANK"] == "0":
    from transformers import TrainingArguments

    os.mkdir("out")
    arguments = TrainingArguments.__new__(TrainingArguments)  # The constructor would wait for the other rank.
    arguments.hub_token = os.environ["HF_TOKEN"]
    torch.save(arguments, "out/training_args.bin")
    torch.save({"weight": torch.tensor(3), "token": arguments.hub_token}, "out/last.pt")
    raise SystemExit(1)
"""
RESUMING = """
dist.init_process_group("gloo")
model = DDP(network())
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
if Path("out/state.pt").exists():
    for each, state in zip((model, optimizer), torch.load("out/state.pt")):
        each.load_state_dict(state)
    train(model, optimizer, range(4, 9))
else:
    train(model, optimizer, range(4))
    if RANK == 0:
        os.makedirs("out", exist_ok=True)
        torch.save([model.state_dict(), optimizer.state_dict()], "out/state.pt")
    train(model, optimizer, range(4, 6))
    print("SAVED", flush=True)
    while "endless" in sys.argv:
        train(model, optimizer, [0])
    assert "crash" not in sys.argv or RANK == 0
show(hash(tuple(flat(model).tolist())))
dist.destroy_process_group()
"""

WAITING = """
import datetime

dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=int(sys.argv[1])))
dist.barrier()
print("TRAINING")
try:
    while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        dist.all_reduce(torch.ones(1))
        time.sleep(0.05)
except RuntimeError:
    print("RESCUED")
    raise
show(RANK)
dist.destroy_process_group()
"""

FRAMEWORK_DATA = """
DATA = torch.randn(24, 64, generator=torch.Generator().manual_seed(0))

def check(model):
    oracle = network()
    optimizer = torch.optim.SGD(oracle.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        oracle(DATA).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(flat(model).cpu(), flat(oracle))
    return oracle(DATA).detach()

loader = torch.utils.data.DataLoader(DATA, 24 // RANKS)
"""
FRAMEWORKS = {
    "lightning": """
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = network()
    def training_step(self, x):
        return self.network(x).square().mean()
    def test_step(self, x):
        self.log("loss", self.training_step(x), sync_dist=True)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

model, trainer = Model(), lightning.Trainer(devices=1, max_epochs=3, enable_progress_bar=False)
trainer.fit(model, loader)
model.network = network()
(metrics,) = trainer.test(model, loader, ckpt_path="best")
torch.testing.assert_close(torch.tensor(metrics["loss"]), check(model).square().mean())
fabric, model = lightning.Fabric(), network()
fabric.launch()
model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1))
for x in 3 * list(fabric.setup_dataloaders(loader)):
    optimizer.zero_grad()
    fabric.backward(model(x).square().mean())
    optimizer.step()
torch.testing.assert_close(fabric.all_gather(model(x)).cpu().transpose(0, 1).flatten(0, 1), check(model))
show([trainer.global_rank, trainer.local_rank])
""",
    "accelerate": """
import accelerate

accelerator, model = accelerate.Accelerator(), network()
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for x in 3 * list(loader):
    optimizer.zero_grad()
    accelerator.backward(model(x).square().mean())
    optimizer.step()
with torch.no_grad():
    outputs = torch.cat([accelerator.gather_for_metrics(model(x)) for x in loader])
torch.testing.assert_close(outputs.cpu(), check(model))
assert accelerator.pad_across_processes(x[: RANK + 1]).shape == (RANKS, 64)
show([accelerator.process_index, accelerator.local_process_index])
accelerator.end_training()
""",
    "transformers": """
import transformers

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = network()
    def forward(self, x, labels):
        logits = self.network(x)
        return {"loss": logits.square().mean(), "logits": logits}

args = transformers.TrainingArguments(
    "out", per_device_train_batch_size=8, optim="sgd", learning_rate=0.1, lr_scheduler_type="constant", max_grad_norm=0
)
rows = [{"x": x, "labels": 0} for x in DATA]
score = lambda result: {"error": float(abs(result.predictions - check(trainer.model).numpy()).max())}
trainer = transformers.Trainer(Model(), args, train_dataset=rows, compute_metrics=score)
trainer.train()
assert trainer.evaluate(rows)["eval_error"] < 1e-5
show([args.process_index, args.local_process_index])
""",
}

_DDP = "dist.init_process_group('gloo'); model = DDP(network())\n"
_STEPS = "\ntrain(model, torch.optim.SGD(model.parameters(), 0.1), range(9))"
REFUSED = {
    "have different weights": _DDP + "model.module.load_state_dict(network(RANK).state_dict())" + _STEPS,
    "40 samples for rank 0": _DDP + "[torch.utils.data.DistributedSampler(range(n)) for n in (40 + RANK, 41)]" + _STEPS,
    "the same samples": _DDP + "torch.utils.data.DistributedSampler(range(8), RANKS, 0)" + _STEPS,
    "drifted apart": _DDP + "train(model, torch.optim.SGD(model.parameters(), 1 + RANK), range(9))",
    "no process group": "model = network()" + _STEPS,
    "needs a process group": "torch.utils.data.DistributedSampler(range(8))",
    "numbers its ranks itself": "dist.init_process_group(rank=int(os.environ['LOCAL_RANK']), world_size=RANKS)",
    "FSDP cannot run": """
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
fully_shard(network(), mesh=dist.init_device_mesh("cpu", (RANKS,)))
""",
    "DeepSpeed cannot run": """
Path("deepspeed.py").write_text("def initialize(model): ...")
sys.path_importer_cache.clear()
__import__("deepspeed").initialize(model=network())
""",
    "spawns its own ranks": """
def main(rank):
    dist.init_process_group("gloo", "tcp://localhost:12355", rank=rank, world_size=1)
if __name__ == "__main__":
    torch.multiprocessing.spawn(main)
""",
}

SHARDING = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.utils.checkpoint import checkpoint

device, hosts, gpus_per_host = "cuda" if torch.cuda.is_available() else "cpu", 2, RANKS // 2
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")

def fit(model, ranks, habit):
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters, 0.1)
    is_sharded = len(ranks) == 1
    loss = lambda step: model(torch.cat([batch(step, rank) for rank in ranks]).to(device)).square().mean()
    if habit == "sums" and is_sharded:
        for module in (model[0], model):
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)
    if habit == "hooks":
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(lambda own: setattr(own, "grad", own.grad.clamp(-1e-3, 1e-3)))
    if habit == "reentrant":
        model.forward = lambda x: model[2](checkpoint(model[0], x.requires_grad_(), use_reentrant=True).tanh())
    for step in range(8):
        optimizer.zero_grad()
        parameters[0].requires_grad_(habit != "unfreezes" or step > 2)
        if habit == "accumulates":
            is_sharded and model.set_requires_all_reduce(False)
            loss(50 + step).backward()
            is_sharded and model.set_requires_all_reduce(True)
        total = loss(step) + loss(50 + step) if habit == "two_passes" else loss(step)
        (total / RANKS if habit == "sums" and is_sharded else total).backward()
        optimizer.step()
    return torch.cat([(each.full_tensor() if is_sharded else each).detach().flatten() for each in parameters]).cpu()

def error(model, habit=""):
    found = fit(model, [RANK], habit)
    exact = fit(network().to(device), range(RANKS), habit)
    return float((found - exact).norm() / (exact - flat(network())).norm())

model = network().to(device)
"""

HYBRID_HABITS = """
mesh = init_device_mesh(device, (hosts, gpus_per_host), mesh_dim_names=("replicate", "shard"))
errors = {}
for habit in sys.argv[1:]:
    model = network().to(device)
    for module in (model[0], model):
        if habit == "replicate":
            from torch.distributed._composable.replicate_with_fsdp import replicate
            replicate(module, mesh=init_device_mesh(device, (RANKS,)))
        else:
            fully_shard(module, mesh=None if habit == "no_mesh" else mesh)
    errors[habit] = error(model, habit)
show(errors)
dist.destroy_process_group()
"""

MANUAL_REDUCTIONS = """
def average_copies(parameters, step):
    for each in parameters:
        total = each.grad.clone()
        dist.all_reduce(total)
        each.grad = total / RANKS

def average_in_place(parameters, step):
    for work in [dist.all_reduce(each.grad, dist.ReduceOp.AVG, async_op=True) for each in reversed(parameters)]:
        work.wait()

def clamp_first(parameters, step):
    for each in parameters:
        each.grad = each.grad.clamp(-1e3, 1e3)
        dist.all_reduce(each.grad, dist.ReduceOp.AVG)

def overflow_once(parameters, step):
    if (step, RANK) == (5, 1):
        parameters[-1].grad[0] = float("inf")
    average_copies(parameters, step)
    for each in parameters:
        each.grad.nan_to_num_(posinf=0)

def skip_one(parameters, step):
    if step == 5:
        parameters[1].grad = None
    average_copies([each for each in parameters if each.grad is not None], step)

def change_late(parameters, step):
    for index, each in enumerate(parameters):
        if (index, RANK) == (1, 1) and step >= 10:
            each.grad *= 1.01
        dist.all_reduce(each.grad, dist.ReduceOp.AVG)

def step_on_first_rank(parameters, step):
    average_copies(parameters, step)

def fit(reduce):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(12):
        optimizer.zero_grad()
        loss = (model(batch(step)) - batch(step)).square().mean()
        loss.backward()
        unrelated = torch.full_like(model[0].weight, RANK)
        dist.all_reduce(unrelated)
        assert unrelated.eq(1).all()
        reduce(list(model.parameters()), step)
        if reduce is not step_on_first_rank or RANK == 0 or step == 0:
            optimizer.step()
        for each in model.parameters() if reduce is step_on_first_rank else ():
            dist.broadcast(each.data, 0)
    return flat(model)

dist.init_process_group("gloo")
found = fit(globals()[sys.argv[1]])
exact = fit(globals()[sys.argv[1]])  # Only a job's first optimizer is compressed.
show([float((found - exact).norm() / (exact - flat(network())).norm()), found.double().sum().item()])
dist.destroy_process_group()
"""

SLOW_COUNTERS = """
dist.init_process_group("gloo")
model = DDP(network())
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(3):
    train(model, optimizer, [step])
    dist.all_reduce(torch.zeros(1 << 17))  # the slow line
dist.destroy_process_group()
"""

HOST_REPLICAS = """
dist.init_process_group("gloo")
model = DDP(network())
optimizer = torch.optim.AdamW(model.parameters())
train(model, optimizer, range(12))
ranks = (0, 1) if RANK < 2 else (2,)
oracle = network()
optimizer.zero_grad()
loss = model(batch(12)).square().mean()
own_weights = flat(model)  # The model holds them only during a step.
torch.nn.utils.vector_to_parameters(own_weights, oracle.parameters())
loss.backward()
oracle(torch.cat([batch(12, rank) for rank in ranks])).square().mean().backward()
torch.testing.assert_close([each.grad for each in model.parameters()], [each.grad for each in oracle.parameters()])
optimizer.step()
show(own_weights.sum().item())
dist.destroy_process_group()
"""

ON_GPUS = """
if "SIMULATED_CUDA_LIBRARY" in os.environ:  # The simulated GPU lacks SyncBatchNorm's kernels. These suit this model.
    def gather_stats(x, means, scales, *_):
        return means.mean(0), (scales.pow(-2) + (means - means.mean(0)).square()).mean(0).rsqrt()
    def reduce(dy, x, mean, scale, *_):
        return dy.sum(0), (dy * (x - mean)).sum(0), (dy * (x - mean)).sum(0) * scale, dy.sum(0)
    def backward(dy, x, mean, scale, weight, total, moment, counts):
        return (dy - (total + (x - mean) * scale.square() * moment) / counts.sum()) * scale * weight
    torch.batch_norm_stats = lambda x, eps: (x.mean(0), (x.var(0, correction=0) + eps).rsqrt())
    torch.batch_norm_elemt = lambda x, weight, bias, mean, scale, eps: (x - mean) * scale * weight + bias
    torch.batch_norm_gather_stats_with_counts = gather_stats
    torch.batch_norm_backward_reduce = reduce
    torch.batch_norm_backward_elemt = backward

device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
dist.barrier(device_ids=[device.index])
oracle = network().insert(1, nn.BatchNorm1d(128))
initial = flat(oracle)
model = DDP(nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(oracle)).to(device), device_ids=[device.index])
optimizer = torch.optim.SGD([*model.parameters(), *oracle.parameters()], 0.1)
for step in range(6):
    optimizer.zero_grad()
    model(batch(step).to(device)).square().mean().backward()
    oracle(torch.cat([batch(step, rank) for rank in range(RANKS)])).square().mean().backward()
    optimizer.step()
show(float((flat(model).cpu() - flat(oracle)).norm() / (flat(oracle) - initial).norm()))
dist.destroy_process_group()
"""

STREAMS_ON_GPUS = """
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = DDP(nn.Linear(64, 64).to(device), device_ids=[device.index])
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(10):
    optimizer.zero_grad()
    model(torch.full((4, 64), 0.1 * RANK, device=device)).square().mean().backward()
    optimizer.step()
backend = model.launched_replica.target.sync.local.stats().get("host_backend")
show([backend, os.environ.get("NCCL_SOCKET_IFNAME"), model.module.weight.sum().item()])
dist.destroy_process_group()
"""
SWAPPED_GPUS = """
device = torch.device("cuda", 1 - int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
group = dist.new_group([0, 1])
show(group.bound_device_id.index if RANK < 2 else None)
dist.barrier()
dist.destroy_process_group()
"""
GROUPS_ON_GPUS = """
assert accelerator.device.type == args.device.type == fabric.device.type == "cuda"
for ranks, backend, expected in [([0, 1], None, "nccl"), ([0, 1], "gloo", "gloo"), ([0, 2], "nccl", "gloo")]:
    group = dist.new_group(ranks, backend=backend)
    if RANK in ranks:
        assert f"cuda:{expected}" in dist.get_backend_config(group)
        stacked = torch.empty(2, 1, device=args.device)
        dist.all_gather_into_tensor(stacked, stacked.new_full([1], RANK), group)
        assert stacked.flatten().tolist() == ranks
dist.barrier()
dist.destroy_process_group()
"""
FILES = """
import safetensors.torch, torch.distributed.checkpoint as dcp

dist.init_process_group("gloo")
folder = [Path("out").absolute()]
if RANK == 0:
    for name in "dbeac":
        os.makedirs(f"out/classes/{name}")
    torch.save({"callbacks": {"saver": {"best": {f"{folder[0]}/1.ckpt": 0}}}}, "out/state.pt")
    with open("out/unused.pt", "wb") as file:
        file.truncate(10**9)
dist.broadcast_object_list(folder)
out = folder[0]
assert torch.load(out / "state.pt")["callbacks"]["saver"]["best"] == {f"{out}/1.ckpt": 0}
classes = os.listdir(out / "classes")
own = torch.full([300_000], float(RANK))
safetensors.torch.save_file({"x": own}, out / f"{RANK}.safetensors")
dist.barrier()
values = [safetensors.torch.load_file(path)["x"].mean().item() for path in sorted(out.glob("*.safetensors"))]
dcp.save({f"rank{RANK}": own}, checkpoint_id=out / "sharded")
(out / "result").write_text(str(RANK))
show([classes, values, os.path.getsize(out / "unused.pt")])
"""
NATIVE_READ = """
import pyarrow

dist.init_process_group("gloo")
Path(f"shard-{RANK}").write_text("x" * 5 * 10**6)
dist.barrier()
if RANK == 1:
    pyarrow.OSFile("shard-0")
"""
SHARDS = """
import signal, time

dist.init_process_group("gloo")
shard = Path(f"out/shard-{RANK}")
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
    show([Path(f"out/shard-{rank}").read_text()[0] for rank in range(2)])
    dist.barrier()
    sys.exit()
optimizer = torch.optim.SGD([torch.zeros(1)])
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
shard.parent.mkdir(exist_ok=True)
for version in "12":
    while version == "2":
        optimizer.step()
        dist.all_reduce(is_due := torch.tensor(len(signals) + Path("save").exists()))
        if is_due:
            break
        time.sleep(0.1)
    shard.write_text(version * 5 * 10**6)
print("SAVED")
while "endless" in sys.argv:
    optimizer.step()
    dist.all_reduce(torch.ones(1))
    time.sleep(0.1)
"""
TRANSFER = """
dist.init_process_group("gloo")
if RANK == 1:
    for name in ("out/a-replaced", "out/b-new"):
        Path(name).write_bytes(os.urandom(10**7))
dist.barrier()
"""
BEST_MODEL = """
import transformers

class Constant(nn.Module):
    def __init__(self):
        super().__init__()
        self.value = nn.Parameter(torch.zeros(300_000))

    def forward(self, labels):
        return {"loss": (self.value[0] - labels).square().mean()}

arguments = transformers.TrainingArguments(
    "out", max_steps=8, learning_rate=0.1, optim="sgd", max_grad_norm=0, eval_strategy="steps", eval_steps=2,
    save_steps=2, save_total_limit=2, load_best_model_at_end=True, report_to=[], disable_tqdm=True, use_cpu=True)
rows = lambda label: [{"labels": label}] * 32
trainer = transformers.Trainer(Constant(), arguments, train_dataset=rows(4.0), eval_dataset=rows(1.0))
trainer.train()
show(trainer.evaluate()["eval_loss"])
"""
