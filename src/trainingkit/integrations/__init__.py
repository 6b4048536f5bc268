"""`compress` for other training frameworks, with exact saving and resuming. Each module imports only its framework.

transformers    `Compress`, a callback for transformers' Trainer and TRL's trainers
lightning       `Compress`, a callback for Lightning
accelerate      `compress`, for a loop that uses Accelerate
rank_files      the files in which these store each rank's state
scripts         the launcher's side of `train SCRIPT` and `launch`
unchanged       the worker of `trainingkit train SCRIPT`, which needs no change to a Trainer script
launched        the worker of `trainingkit launch`, which needs no change to a torchrun script
patching        how those two workers change libraries
"""

from trainingkit.core.system import require_linux

require_linux()
