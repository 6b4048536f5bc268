"""TRL scripts that count the work of their steady steps on the simulated GPU: `measured_script.py WORKLOAD...`.

The counts go to work.json. Operators exclude views, and traffic is the size of the operands of all operators except
matmuls. A stand-in for a kernel of Liger, the Hub or flash-attn counts as one operator.
"""

import contextlib
import cProfile
import json
import random
import sys
from collections import Counter
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import MethodType
from unittest import mock

import tokenizers
import torch
import transformers as hf
import trl
from datasets import Dataset
from peft import LoraConfig
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves
from transformers.models.llama import modeling_llama

from simulated_cuda.tracing import trace

WORDS = [f"w{number}" for number in range(510)]
WARMUP_STEPS = 3
MATMULS = {"mm", "addmm", "addmm_", "bmm", "baddbmm"}
WORK = Counter()


@dataclass(frozen=True)
class Workload:
    """A script. The defaults are those of TRL: activation checkpointing and padded batches."""

    lora: bool = True
    quantized: bool = False
    dpo: bool = False
    kernels: str = ""
    checkpointing: bool = True
    lengths: tuple[int, int] = (16, 96)
    batch: int = 4
    accumulate: int = 2
    layers: int = 4
    width: int = 128


TUNED = {"checkpointing": False, "lengths": (64, 64)}
WORKLOADS = {
    "lora": Workload(),
    "lora-hub-kernels": Workload(kernels="hub"),
    "lora-flash": Workload(kernels="flash"),
    "qlora-long": Workload(quantized=True, lengths=(32, 192)),
    "qlora-dpo": Workload(quantized=True, dpo=True, lengths=(8, 48)),
    "qlora-tuned": Workload(quantized=True, kernels="hub", **TUNED),
    "full-liger": Workload(lora=False, kernels="liger", **TUNED),
    "lora-one-batch": Workload(checkpointing=False, batch=8, accumulate=1),
    "one-sample": Workload(checkpointing=False, lengths=(8, 8), batch=1, accumulate=1, layers=32, width=32),
}


def count_operator(name, operands):
    tensors = [each for each in tree_leaves(operands) if torch.is_tensor(each) and each.is_cuda]
    WORK["operators"] += bool(tensors)
    if name not in MATMULS:
        WORK["traffic"] += sum(each.nbytes for each in tensors)


class OperatorCounter(TorchDispatchMode):
    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        name = function.overloadpacket.__name__
        if not function.is_view and name != "_unsafe_view":
            count_operator(name, (args, result))
        return result


class Kernel(torch.autograd.Function):
    """Runs a function that returns a tuple as one operator, and its backward as another."""

    @staticmethod
    def forward(ctx, function, *inputs):
        ctx.function = function
        ctx.save_for_backward(*inputs)
        with _disable_current_modes(), torch.autocast("cuda", enabled=False):
            outputs = function(*inputs)
        count_operator("kernel", (inputs, outputs))
        return outputs

    @staticmethod
    def backward(ctx, *gradients):
        inputs = [each.detach().requires_grad_() for each in ctx.saved_tensors]
        with _disable_current_modes(), torch.enable_grad():
            results = torch.autograd.grad(ctx.function(*inputs), inputs, gradients)
        count_operator("kernel", (inputs, gradients, results))
        WORK["kernels"] += 1
        return None, *results


def norm_kernel(norm, x):
    def normalize(x, weight):
        return (F.rms_norm(x, weight.shape, weight.to(x.dtype), norm.variance_epsilon),)

    return Kernel.apply(normalize, x, norm.weight)[0]


def mlp_kernel(mlp, x):
    return mlp.down_proj(*Kernel.apply(lambda gate, up: (F.silu(gate) * up,), mlp.gate_proj(x), mlp.up_proj(x)))


def rotary_kernel(q, k, cos, sin):
    def rotate(*inputs):
        return tuple(x * cos[:, None] + modeling_llama.rotate_half(x) * sin[:, None] for x in inputs)

    return Kernel.apply(rotate, q, k)


def flash_kernel(module, query, key, value, attention_mask, **_):
    def attend(*inputs):  # The padding is on the right, where causal attention ignores it.
        output = F.scaled_dot_product_attention(*(each.bfloat16() for each in inputs), is_causal=True)
        return (output.transpose(1, 2).contiguous(),)

    return Kernel.apply(attend, query, key, value)[0], None


def addmm_fp32(total, a, b):
    """Stand in for a matmul with `out_dtype`, which has no CPU kernel."""
    count_operator("addmm", total)
    with _disable_current_modes():
        total.addmm_(a.float(), b.float())


def install_kernels(model, kind, undo):
    """Replace layers and functions in the places where each library does."""
    if kind == "flash":
        hf.AttentionInterface.register("flash_attention_2", flash_kernel)
        model.config._attn_implementation = "flash_attention_2"
        return
    if kind == "liger":
        undo.enter_context(mock.patch.object(modeling_llama, "apply_rotary_pos_emb", rotary_kernel))
    for module in model.modules():
        if isinstance(module, modeling_llama.LlamaRMSNorm):
            module.forward = MethodType(norm_kernel, module)
        elif isinstance(module, modeling_llama.LlamaMLP) and kind == "liger":
            module.forward = MethodType(mlp_kernel, module)
        elif isinstance(module, modeling_llama.LlamaAttention) and kind == "hub":
            (function,) = module._kernel_funcs.values()
            function.forward = MethodType(lambda _, *inputs: rotary_kernel(*inputs), function)


@contextlib.contextmanager
def counting_operators(result):
    WORK.clear()
    with OperatorCounter():
        yield
    result.update(WORK)


@contextlib.contextmanager
def counting_synchronizations(result):
    with trace(operations=False) as traced:
        yield
    result["synchronizations"] = Counter(each.location for each in traced.synchronizations)


@contextlib.contextmanager
def counting_calls(result):
    with torch.autograd.set_multithreading_enabled(False), cProfile.Profile() as profile:
        yield
    profile.dump_stats("step.prof")
    result["calls"] = sum(entry.callcount for entry in profile.getstats())


COUNTERS = (counting_operators, counting_synchronizations, counting_calls)


class Meter(hf.TrainerCallback):
    """Runs each counter from the end of one step to the end of the next, so that it misses no work between them."""

    def __init__(self, result):
        self._counters = {WARMUP_STEPS + index: partial(counter, result) for index, counter in enumerate(COUNTERS)}
        self._running = contextlib.ExitStack()

    def on_step_end(self, args, state, control, **_):
        self._running.close()
        if state.global_step in self._counters:
            self._running.enter_context(self._counters[state.global_step]())


def make_tokenizer():
    numbers = {word: number for number, word in enumerate(["<pad>", "<eos>", *WORDS])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(numbers, "<pad>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")


def make_model(workload):
    config = hf.LlamaConfig(
        vocab_size=len(WORDS) + 2,
        hidden_size=workload.width,
        intermediate_size=3 * workload.width,
        num_hidden_layers=workload.layers,
        num_attention_heads=4,
        pad_token_id=0,
        eos_token_id=1,
    )
    hf.LlamaForCausalLM(config).save_pretrained("base")
    options = {"dtype": torch.bfloat16, "device_map": {"": 0}, "use_kernels": False}
    if workload.quantized:
        options["quantization_config"] = hf.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16
        )
    return hf.AutoModelForCausalLM.from_pretrained("base", **options)


def measure(workload, undo):
    def text():  # Like a BOS token, the first word is the same in all samples.
        return " ".join(["", WORDS[0], *random.choices(WORDS, k=random.randint(*workload.lengths))])

    hf.set_seed(0)
    model = make_model(workload)
    if workload.kernels:
        install_kernels(model, workload.kernels, undo)
    kind, config = (trl.DPOTrainer, trl.DPOConfig) if workload.dpo else (trl.SFTTrainer, trl.SFTConfig)
    columns = ("prompt", "chosen", "rejected") if workload.dpo else ("text",)
    args = config(
        "out",
        max_steps=WARMUP_STEPS + len(COUNTERS) + 1,
        per_device_train_batch_size=workload.batch,
        gradient_accumulation_steps=workload.accumulate,
        gradient_checkpointing=workload.checkpointing,
        save_strategy="no",
        disable_tqdm=True,
    )
    result = {"kernels": 0}
    trainer = kind(
        model,
        args=args,
        train_dataset=Dataset.from_list([{column: text() for column in columns} for _ in range(80)]),
        processing_class=make_tokenizer(),
        peft_config=LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM") if workload.lora else None,
        callbacks=[Meter(result)],
    )
    result["loss"] = trainer.train().training_loss
    return result


def main(*names):
    torch.set_num_threads(1)
    results = {}
    for name in names:
        with contextlib.ExitStack() as undo:
            for module in ("trl.trainer.utils", "trl.kernels.chunked_logprob"):  # Triton needs a real GPU.
                undo.enter_context(mock.patch(f"{module}._use_triton", lambda _: False))
            undo.enter_context(mock.patch("trl.kernels.chunked_logprob._addmm_fp32", addmm_fp32))
            results[name] = measure(WORKLOADS[name], undo)
        Path("work.json").write_text(json.dumps(results))


if __name__ == "__main__":
    # TrainingKit would switch all savings off for the user's own code in a layer, but not for a library's kernels.
    sys.modules["liger_kernel.stand_ins"] = sys.modules[__name__]
    __name__ = "liger_kernel.stand_ins"
    main(*sys.argv[1:])
