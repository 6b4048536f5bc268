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
# Number of pytest workers.
JOBS ?= 2
PYTEST := $(BIN)/python -m pytest -n $(JOBS) --dist loadfile
# A test runs in the target of its first marker, in the order hub, slow, gpu, cover, long.
UNMARKED := not (slow or gpu or cover or long)

# A larger young generation saves pyright much of its garbage collection.
export NODE_OPTIONS ?= --max-semi-space-size=64
# pyright would ask the package index for a newer version on each run.
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1
# Runs a command in its own process group, and keeps the tests marked `alone` waiting until it ends.
BESIDE_TESTS := $(BIN)/python -c 'import fcntl, os, sys; os.setsid(); lock = os.open("tests/scheduling.py", os.O_RDONLY); \
  fcntl.flock(lock, fcntl.LOCK_SH); os.set_inheritable(lock, True); os.execv(sys.argv[1], sys.argv[1:])'
export PIP_ROOT_USER_ACTION := ignore
# The tests start hundreds of processes, which would each recompile the package without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: bench-auto bench-balance bench-precision bench-changes help venv dev train finetune test check lint style format test-long test-cover test-gpu test-slow test-pretrained acceptance bench-network bench-codec bench-quality bench-rivals bench-frontier bench-planner bench-advise bench-exchange bench-recovery bench-parallel bench-headline bench-time-to-loss bench-update bench-memory clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

venv: $(VENV)/.runtime ## create .venv with the runtime dependencies

dev: $(VENV)/.dev ## create .venv with the runtime and development dependencies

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

.PHONY: gpu
gpu: $(VENV)/.runtime ## check this machine's GPUs and write gpu-report.json; under ten minutes
	@$(BIN)/python -m pip show --quiet trl 2>/dev/null || $(PIP) --quiet --editable '.[bench]' \
	  || echo "TRL could not be installed, so the comparison with it will be skipped."
	@$(BIN)/trainingkit bench gpu $(ARGS)

test: style ## lint, then run the tests and the type checker in parallel
	@echo "== pytest"
	@types=$$(mktemp); trap 'kill -s TERM -- -$$pyright 2>/dev/null; rm -f $$types' EXIT; trap 'exit 130' INT TERM; \
	  $(BESIDE_TESTS) $(BIN)/pyright >$$types 2>&1 & pyright=$$!; \
	  $(PYTEST) -m "$(UNMARKED)" $(ARGS); code=$$?; \
	  wait $$pyright || code=1; echo "== pyright"; cat $$types; exit $$code

check: $(VENV)/.dev ## check style, import layers, types and the tests affected since the main branch; one minute
	@echo "== ruff";         $(BIN)/ruff check --quiet . && $(BIN)/ruff format --quiet --check . || { echo "Run: make format"; exit 1; }
	@echo "== lint-imports"; said=$$($(BIN)/lint-imports 2>&1) || { echo "$$said"; exit 1; }
	@echo "== pyright";      files=$$($(BIN)/python tests/affected.py sources); [ -z "$$files" ] || $(BIN)/pyright $$files
	@echo "== pytest";       files=$$($(BIN)/python tests/affected.py); \
	  [ -z "$$files" ] || $(BIN)/python -m pytest -m "$(UNMARKED)" --for-seconds 25 $$files

test-long: $(VENV)/.dev ## run the long end-to-end tests
	@$(PYTEST) -m "long and not (slow or gpu or cover)" $(ARGS)

test-cover: $(VENV)/.dev ## run the tests of feature combinations
	@$(PYTEST) --dist load -m "cover and not (slow or gpu)" $(ARGS)

test-gpu: $(VENV)/.dev ## run the tests of the CUDA code paths
	@$(PYTEST) -m "gpu and not slow" --require-gpu $(ARGS)

test-slow: $(VENV)/.dev ## run the slow tests
	@$(PYTEST) -m "gpu and slow" $(ARGS)
	@$(PYTEST) -m "slow and not (hub or gpu)" $(ARGS)

test-pretrained: $(VENV)/.dev ## compare each task with transformers on real pretrained models; needs the Hub
	@$(PYTEST) --dist load -m hub tests/pretrained $(ARGS)

.PHONY: test-large
test-large: $(VENV)/.runtime ## train, resume and export a 1.1B model under memory limits; needs 12 GB of RAM and 20 GB of disk
	@$(BIN)/python tests/large_model.py $(ARGS)

# Numba's cache beside the source holds one version, so each environment gets its own.
# Deprecations are listed but do not fail the target, because mixed releases of the libraries trigger them in each other.
VERSIONS ?= oldest newest
VERSIONS_DIR ?= build/versions
.PHONY: test-versions
test-versions: ## run the quick life-cycle tests on the oldest and the newest dependencies; installs about 12 GB
	@code=0; for versions in $(VERSIONS); do \
	  folder="$(abspath $(VERSIONS_DIR))/$$versions"; echo "== installing the $$versions versions in $$folder"; \
	  $(PYTHON) tests/versions.py $$versions "$$folder" $(PIP_ARGS) && \
	  NUMBA_CACHE_DIR="$$folder/numba-cache" "$$folder/bin/python" -m pytest tests/lifecycle -k quick_subset \
	    -W default::DeprecationWarning -W default::FutureWarning $(ARGS) \
	    || { echo "== FAILED on the $$versions versions"; code=1; }; \
	done; exit $$code

acceptance: $(VENV)/.dev ## install the wheel and fine-tune on two hosts at 10 Mbit/s; needs the Hub and root
	@$(BIN)/python -m pytest -m hub -s tests/acceptance $(ARGS)

.PHONY: docs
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
	@$(BIN)/ruff check --fix --quiet . ; $(BIN)/ruff format .

bench-network: $(VENV)/.runtime ## compare compression with its baselines on a slow link: make bench-network ARGS="--link 25mbit --minutes 8"
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench network --json benchmarks/results/network.json --page benchmarks/results/network.html $(ARGS)

.PHONY: bench-finetune
bench-finetune: $(VENV)/.dev ## compare fine-tuning speed, start-up and memory with TRL on one machine
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench finetune --json benchmarks/results/finetune.json $(ARGS)

bench-codec: $(VENV)/.runtime ## compare codec throughput with a memory copy, on one thread
	@$(BIN)/trainingkit bench codec --json benchmarks/results/codec.json $(ARGS)

bench-quality: $(VENV)/.runtime ## compare the loss with a codec and with plain DDP, on three seeds; 15 minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench quality --json benchmarks/results/quality.json $(ARGS)

bench-rivals: $(VENV)/.runtime ## compare bytes and loss on distilgpt2 with DDP and PowerSGD; 40 minutes, but it can be interrupted
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench quality --task full --json benchmarks/results/quality-full.json $(ARGS)

bench-frontier: $(VENV)/.runtime ## measure quality versus bits per value on three tasks; hours, but it can be interrupted
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench frontier --only near-frontier --json benchmarks/results/frontier.json --page benchmarks/results/frontier.html $(ARGS)

bench-advise: $(VENV)/.runtime ## compare the predictions of advise with netlab measurements; ten minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench advise --json benchmarks/results/advise.json $(ARGS)

bench-exchange: $(VENV)/.runtime ## measure traffic and RAM on 2 to 64 ranks, and with islands behind a slow link; five minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench exchange --json benchmarks/results/exchange.json --page benchmarks/results/exchange.html $(ARGS)

bench-recovery: $(VENV)/.runtime ## measure journal and snapshot overhead and replay speed; twenty minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench recovery --json benchmarks/results/recovery.json $(ARGS)

bench-parallel: $(VENV)/.runtime ## measure model parallelism: parity, memory, pipeline bubble and planner error; twelve minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench parallel --json benchmarks/results/parallel.json $(ARGS); code=$$?; [ $$code -le 1 ] && \
		$(BIN)/trainingkit bench parallel --links --json benchmarks/results/parallel-links.json $(ARGS) && exit $$code

bench-balance: $(VENV)/.runtime ## compare equal and speed-balanced batch splits on unequal machines; 17 minutes, needs root
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench balance --minutes 17 --json benchmarks/results/balance.json $(ARGS)

.PHONY: bench-chaos
bench-chaos: $(VENV)/.runtime ## hosts that are killed, freeze, lose their link or join; 15 minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench chaos --parts kills,local-kills,torchrun --json benchmarks/results/chaos.json $(ARGS); kills=$$?; \
		$(BIN)/trainingkit bench chaos --parts goodput,loss,faults,torchft --json benchmarks/results/chaos-joins.json $(ARGS) && exit $$kills

bench-update: $(VENV)/.runtime ## measure large optimizer updates, kit.step overhead and 8-bit states; five minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench update --json benchmarks/results/update.json $(ARGS)

MEMORY_CASES ?= --pretrained --minutes 30
bench-memory: $(VENV)/.runtime ## check memory predictions and budgets on six small recipes and SmolLM2; 20 minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench memory $(MEMORY_CASES) --json benchmarks/results/memory.json $(ARGS)

bench-precision: $(VENV)/.runtime ## compare automatic precision with fp32 in quality, memory and overhead; eight minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench precision --json benchmarks/results/precision.json $(ARGS)

bench-headline: $(VENV)/.runtime ## time to a target loss against stock PyTorch on slow links; in parts: ARGS="--cases lora"
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench headline --json benchmarks/results/headline.json $(ARGS)

bench-time-to-loss: $(VENV)/.runtime ## measure the time to reach plain DDP's loss on slow links; hours, or in parts: ARGS="--part curves --budget 60"
	@$(BIN)/trainingkit bench time-to-loss $(ARGS)

bench-planner: $(VENV)/.runtime ## compare the planner with published runs; seconds: make bench-planner ARGS="--file RUNS.csv"
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench planner --json benchmarks/results/planner.json $(ARGS)

bench-auto: $(VENV)/.runtime ## benchmark the "auto" codec at 10, 25, 100, 1000 Mbit/s and unshaped; half an hour
	@mkdir -p benchmarks/results
	@for link in 100mbit 25mbit 10mbit 1gbit unshaped; do \
		$(BIN)/trainingkit bench network --codec auto --link $$link --contenders plain --rounds 8 --minutes 3 --loss-steps 0 \
			--json benchmarks/results/network-auto-$$link.json $(ARGS) || true; \
	done

bench-changes: $(VENV)/.runtime ## check that the "auto" codec adapts when the link rate changes; ten minutes
	@mkdir -p benchmarks/results
	@$(BIN)/trainingkit bench changes --json benchmarks/results/changes.json $(ARGS)

clean: ## remove .venv, build output and caches, but not your runs
	rm -rf $(VENV) dist build site .pytest_cache .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -not -path './runs/*' -prune -exec rm -rf {} +

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
	  { echo "Python 3.11 or newer is needed, found: $$($(PYTHON) --version). Choose one: make PYTHON=python3.12"; exit 1; }
	@echo "== virtual environment in $(VENV)"
	@$(PYTHON) -m venv $(VENV)

$(VENV)/.runtime: pyproject.toml constraints.txt | $(BIN)/python
	$(call install,numba,TrainingKit)
	@touch $@

$(VENV)/.dev: pyproject.toml constraints.txt | $(BIN)/python
	$(call install,dev,TrainingKit and the tools for tests)
	@touch $(VENV)/.runtime $@

# pip skips bytecode compilation, because only a quarter of the modules are ever imported. Most of those are
# PyTorch's, which is compiled in the background while the other packages install.
define install
	@echo "== installing PyTorch (some hundred MB on the first time)"
	@$(PIP) torch==2.13.0
	@echo "== installing $(2)"
	@$(BIN)/python -m compileall -q $(VENV)/lib/python3*/site-packages/torch >/dev/null 2>&1 & $(PIP) --quiet --editable '.[$(1)]' && wait
endef
