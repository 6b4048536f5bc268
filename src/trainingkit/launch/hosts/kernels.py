"""Choose the kernels that a host compiles as soon as its command starts, so that no other host waits for them."""

from __future__ import annotations

import contextlib

from trainingkit.codec import parse
from trainingkit.codec.loading import MOMENTS
from trainingkit.codec.precompile import NUMBA, TRITON, precompiling
from trainingkit.device import find_cuda
from trainingkit.launch.workers.fork_server import without_cuda_driver
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, all_levels
from trainingkit.sync.codec_setting import CodecSetting
from trainingkit.sync.every import FINAL_CODEC, is_sparse_stream, reply_codec
from trainingkit.sync.transport import EXEMPT_CODEC


def list_kernels(setting: CodecSetting) -> tuple[list[str], list[str]]:
    """Return the kernels that a run needs on a slow link, in the order of their use, and those that it may need."""
    if setting.is_plain:
        return [], []
    if not setting.is_auto:
        names = [setting.message_codec, EXEMPT_CODEC]
        if setting.local_steps and is_sparse_stream(setting.local_steps.every, parse(setting.message_codec)):
            names.append(FINAL_CODEC)
        if setting.local_steps and (reply := reply_codec(setting.local_steps.every, parse(setting.message_codec))):
            names.append(str(reply))
        if setting.normalise:
            names.append(MOMENTS)
        return names, []
    levels = [level for level in all_levels() if level.codec != PLAIN]
    first = [START_CODEC, EXEMPT_CODEC]
    # The first steps on a slow link usually send low-rank messages, whose kernels do not depend on the matrices' rank.
    first += [level.codec for level in levels if level.low_rank][:1]
    if setting.chooses_mode:
        first += [level.codec for level in levels if level.local_steps]
        first.append(FINAL_CODEC)
    later = [level.codec for level in levels if level.codec not in first and not level.local_steps]
    if any(level.normalise for level in levels):
        later.append(MOMENTS)
    return list(dict.fromkeys(first)), later


def compiling_ahead(setting: CodecSetting, *, on_cpu: bool = False) -> contextlib.AbstractContextManager[None]:
    """Return a context during which the setting's kernels compile. `on_cpu` says that the codecs use no GPU."""
    with without_cuda_driver():
        has_gpu = not on_cpu and find_cuda().count > 0
    return precompiling(TRITON if has_gpu else NUMBA, *list_kernels(setting))
