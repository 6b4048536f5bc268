"""The checks that the lab adds to `trainingkit bench gpu`, for `--all` and `--only`."""

from trainingkit.gpu_check.report import CheckSpec

CHECKS = {
    "bandwidth": CheckSpec(2, "trainingkit_lab.gpu_speed.bandwidth:measure_bandwidth"),
    "int8": CheckSpec(2, "trainingkit_lab.gpu_speed.int8:measure_int8"),
    "steps": CheckSpec(4, "trainingkit_lab.gpu_speed.steps:compare_steps", ranks=2, shares_gpu=True),
    "compile": CheckSpec(8, "trainingkit_lab.gpu_speed.compiled_shapes:check_compiled_shapes"),
    "scripts": CheckSpec(8, "trainingkit_lab.gpu_speed.script_checks:compare_scripts"),
}
