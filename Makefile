# Every target installs what it needs, so `make train` and `make test` work in a fresh clone.
#
# Installation is repeated only when pyproject.toml or constraints.txt changes. To use another package index or
# another build of PyTorch: make train PIP_ARGS="--index-url ..."

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PIP_ARGS ?=
PIP := $(BIN)/python -m pip install --disable-pip-version-check --no-input --no-compile --constraint constraints.txt $(PIP_ARGS)
ARGS ?=

# A larger young generation saves pyright much of its garbage collection.
export NODE_OPTIONS ?= --max-semi-space-size=64
# pyright would ask the package index for a newer version on each run.
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1
export PIP_ROOT_USER_ACTION := ignore

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
EVERYDAY := train finetune check test format docs gpu demo
.PHONY: $(EVERYDAY) help venv dev lint style clean

help:
	@awk -F ':.*## ' -v everyday="$(EVERYDAY)" ' \
	  function show(name) { printf "  make %-16s %s\n", name == "bench-%" ? "bench-NAME" : name, text[name]; shown[name] } \
	  /^[a-z%-]+:.*## / { names[++count] = $$1; text[$$1] = $$2 } \
	  END { print "Everyday targets:"; n = split(everyday, first, " "); for (i = 1; i <= n; i++) show(first[i]); \
	        print "\nOther targets:"; for (i = 1; i <= count; i++) if (!(names[i] in shown)) show(names[i]) }' $(MAKEFILE_LIST)

venv: $(VENV)/.runtime ## create .venv with the runtime dependencies

dev: $(VENV)/.dev ## create .venv with the runtime and development dependencies

demo: $(VENV)/.runtime ## train on two hosts on this machine, kill one and let it return; two minutes
	@$(BIN)/python examples/demo.py runs/demo-$$(date +%Y%m%d-%H%M%S)

train: $(VENV)/.runtime ## run the one-minute quick start, or `trainingkit train ARGS`: make train ARGS="my.toml"
	@$(BIN)/trainingkit train $(or $(ARGS),quickstart)

finetune: MODEL = HuggingFaceTB/SmolLM2-135M-Instruct
finetune: OUT := runs/finetune-demo-$(shell date +%Y%m%d-%H%M%S)
finetune: $(VENV)/.runtime ## fine-tune a small chat model and compare its answers; two minutes, downloads 270 MB
	$(BIN)/python examples/make_chats.py $(OUT)/chats.jsonl
	$(BIN)/trainingkit train finetune --model $(MODEL) --data $(OUT)/chats.jsonl --set run.folder=$(OUT)/run \
	  --set run.steps=30 --set batch.size=2 --set optimizer.lr=1e-3 --set eval.samples=8 $(ARGS)
	$(BIN)/trainingkit export $(OUT)/run $(OUT)/model --merge
	@echo "== answers before and after fine-tuning"
	@$(BIN)/python examples/ask.py "Where can I find spoons?" $(MODEL) $(OUT)/model

# .venv has the PyTorch of CI. This environment sees the packages of $(PYTHON) instead, and adds only what they lack.
GPU_ENV := build/gpu-env
gpu: ## check this machine's GPUs with your own PyTorch, and write gpu-report.json; about five minutes
	@$(PYTHON) -c 'import importlib.util, sys; sys.exit(not importlib.util.find_spec("torch"))' || \
	  { echo "$(PYTHON) has no PyTorch to check. Activate the environment in which you train, or run: make venv && make gpu PYTHON=$(BIN)/python"; exit 1; }
	@$(PYTHON) -m venv --clear $(GPU_ENV)
	@$(PYTHON) -c 'import sys; print(*(f"import site; site.addsitedir({path!r})" for path in sys.path if path.endswith("-packages")), sep="\n")' \
	  > "$$($(GPU_ENV)/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/own-packages.pth"
	@$(GPU_ENV)/bin/python -m pip install --disable-pip-version-check --no-input --quiet $(PIP_ARGS) . ./lab
	@$(GPU_ENV)/bin/trainingkit bench gpu $(ARGS)

include tests/targets.mk

docs: $(VENV)/.dev ## build the manual in site/; a broken link is an error
	@$(BIN)/mkdocs build --strict

lint: style ## check style, import layers and types
	@echo "== pyright";     $(BIN)/pyright

style: $(VENV)/.dev
	@echo "== ruff check";  $(BIN)/ruff check --quiet .
	@echo "== ruff format"; $(BIN)/ruff format --quiet --check . \
	  || { echo "Not formatted; run: make format"; $(BIN)/ruff format --check .; exit 1; }
	@echo "== lint-imports"; $(BIN)/lint-imports

format: $(VENV)/.dev ## format the code and apply ruff's fixes
	@$(BIN)/ruff check --fix --quiet .; code=$$?; $(BIN)/ruff format . && exit $$code

bench-%: $(VENV)/.dev ## run a benchmark of the lab and store its result; `.venv/bin/trainingkit bench --help` lists them
	@$(MAKE) --no-print-directory --file lab/Makefile $@

clean: ## remove .venv, build output and caches, but not your runs
	rm -rf $(VENV) dist build site .pytest_cache .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -not -path './runs/*' -prune -exec rm -rf {} +

IS_RECENT := import sys; sys.exit(sys.version_info < (3, 15))
$(BIN)/python:
	@$(PYTHON) -c '$(IS_RECENT)' || \
	  { echo "Python 3.15 or newer is needed, found: $$($(PYTHON) --version). Choose one: make PYTHON=python3.15"; exit 1; }
	@echo "== virtual environment in $(VENV)"
	@$(PYTHON) -m venv $(VENV)

$(VENV)/.runtime: pyproject.toml constraints.txt | $(BIN)/python
	$(call install,.,TrainingKit)
	@touch $@

$(VENV)/.dev: pyproject.toml lab/pyproject.toml constraints.txt | $(BIN)/python
	$(call install,.[dev],TrainingKit and the tools for tests)
	@$(PIP) --quiet --editable ./lab
	@touch $(VENV)/.runtime $@

# pip skips bytecode compilation, because only a quarter of the modules are ever imported. Most of those are
# PyTorch's, which is compiled in the background while the other packages install.
define install
	@$(BIN)/python -c '$(IS_RECENT)' || { echo "$(VENV) has $$($(BIN)/python --version), which is too old. Run: make clean"; exit 1; }
	@echo "== installing PyTorch (about 3 GB the first time)"
	@$(PIP) torch
	@echo "== installing $(2)"
	@$(BIN)/python -m compileall -q $(VENV)/lib/python3*/site-packages/torch >/dev/null 2>&1 & $(PIP) --quiet --editable '$(1)' && wait
endef
