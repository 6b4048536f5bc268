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
# One pytest worker per core. Each needs up to 2 GB of memory, so there are at most 8.
CORES := $(shell cores=$$(env -u OMP_NUM_THREADS nproc); echo $$((cores < 8 ? cores : 8)))
JOBS ?= $(CORES)
# Each target stores the result and the duration of every test.
DURATIONS := build/durations
REPORT = --junitxml=$(DURATIONS)/$@.xml $(RECORD)
# With PASSED=FOLDER, a target records the cases that pass on this source, and skips those that already have.
PASSED ?=
RECORD = --source-digest=$(DIGEST) --passed=$(PASSED)
PYTEST = $(BIN)/python -m pytest -n $(JOBS) --dist loadfile $(REPORT)
# With SAMPLE=N, as in CI, test-long, test-cover and test-gpu run every Nth case, and acceptance its main scenario.
SAMPLE ?= 1
# A digest of src/ chooses those cases. DIGEST replaces it, to use the sample or the record of another commit.
DIGEST ?=
# A test runs in the target of its first marker, in the order hub, slow, gpu, cover, long.
# tests/durations.txt divides the unmarked tests between test and test-medium.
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
EVERYDAY := train finetune check test format docs gpu demo
.PHONY: $(EVERYDAY) help venv dev lint style clean acceptance acceptance-scripts release-check
.PHONY: durations test-medium
.PHONY: test-long test-cover test-gpu test-slow test-mishaps test-pretrained test-large test-oldest test-versions test-tools

help:
	@awk -F ':.*## ' -v everyday="$(EVERYDAY)" ' \
	  function show(name) { printf "  make %-16s %s\n", name == "bench-%" ? "bench-NAME" : name, text[name]; shown[name] } \
	  /^[a-z%-]+:.*## / { names[++count] = $$1; text[$$1] = $$2 } \
	  END { print "Everyday targets:"; n = split(everyday, first, " "); for (i = 1; i <= n; i++) show(first[i]); \
	        print "\nOther targets:"; for (i = 1; i <= count; i++) if (!(names[i] in shown)) show(names[i]) }' Makefile

venv: $(VENV)/.runtime ## create .venv with the runtime dependencies

dev: $(VENV)/.dev ## create .venv with the runtime and development dependencies

demo: $(VENV)/.runtime ## train on two hosts on this machine, kill one and let it return; two minutes
	@$(call unless_passed,$(BIN)/python examples/demo.py runs/demo-$$(date +%Y%m%d-%H%M%S))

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
	@$(GPU_ENV)/bin/python -m pip install --disable-pip-version-check --no-input --quiet $(PIP_ARGS) .
	@$(GPU_ENV)/bin/trainingkit bench gpu $(ARGS)

# Huge pages make the tests' many forks and page faults cheaper, also where Linux grants them only on request.
test test-medium: export GLIBC_TUNABLES ?= glibc.malloc.hugetlb=1
test: style ## run the linters, the quick tests and one real run of each entry point
	@echo "== pytest"
	@types=$$(mktemp); trap 'kill -s TERM -- -$$pyright 2>/dev/null; rm -f $$types' EXIT; trap 'exit 130' INT TERM; \
	  $(BESIDE_TESTS) $(BIN)/pyright >$$types 2>&1 & pyright=$$!; \
	  $(PYTEST) -m "$(UNMARKED) and not medium" $(ARGS); code=$$?; \
	  wait $$pyright || code=1; echo "== pyright"; cat $$types; exit $$code

check: $(VENV)/.dev ## check style, import layers, types and the tests affected since the main branch; one minute
	@echo "== ruff";         $(BIN)/ruff check --quiet . && $(BIN)/ruff format --quiet --check . || { echo "Run: make format"; exit 1; }
	@echo "== lint-imports"; said=$$($(BIN)/lint-imports 2>&1) || { echo "$$said"; exit 1; }
	@echo "== pyright";      files=$$($(BIN)/python tests/affected.py sources); [ -z "$$files" ] || $(BIN)/pyright $$files
	@echo "== pytest";       files=$$($(BIN)/python tests/affected.py); \
	  [ -z "$$files" ] || $(BIN)/python -m pytest -m "$(UNMARKED)" --for-seconds 25 $$files

# These tests often wait for other hosts and for timeouts, so one more worker keeps the cores busy.
test test-medium test-long test-slow test-mishaps: JOBS = $(shell echo $$(($(CORES) + 1)))
test-medium: $(VENV)/.dev ## run the unmarked tests that are too slow for `make test`
	@$(PYTEST) -m medium $(ARGS)

test-long: $(VENV)/.dev ## run the long end-to-end tests
	@$(PYTEST) -m "long and not (slow or gpu or cover)" --sample $(SAMPLE) $(ARGS)

test-cover: $(VENV)/.dev ## run the tests of feature combinations
	@$(PYTEST) --dist load -m "cover and not (slow or gpu)" --sample $(SAMPLE) $(ARGS)

test-gpu: $(VENV)/.dev ## run the tests of the CUDA code paths
	@$(PYTEST) -m "gpu and not slow" --require-gpu --sample $(SAMPLE) $(ARGS)

# A few files hold most of these tests, so idle workers take over cases from busy ones.
test-slow: $(VENV)/.dev ## run the slow tests
	@$(PYTEST) --dist worksteal -m "gpu and slow" --junitxml=$(DURATIONS)/$@-gpu.xml $(ARGS); code=$$?; \
	  $(PYTEST) --dist worksteal -m "slow and not (hub or gpu)" $(ARGS) && exit $$code

test-mishaps: $(VENV)/.dev ## kill, signal and freeze a host at every failpoint; 30 to 50 minutes
	@$(PYTEST) --dist load tests/trainer/membership/test_failpoints.py tests/trainer/membership/test_split_failpoints.py \
	  tests/trainer/membership/test_late_hosts.py $(ARGS)

test-pretrained: $(VENV)/.dev ## compare each task with transformers on real pretrained models; needs the Hub
	@$(PYTEST) --dist load -m hub tests/pretrained $(ARGS)

test-large: $(VENV)/.runtime ## train, resume and export a 1.1B model under memory limits; needs 12 GB of RAM and 20 GB of disk
	@$(call unless_passed,$(BIN)/python tests/large_model.py $(ARGS))

test-tools: $(VENV)/.dev ## run nine fine-tuning tools on two hosts against torchrun; needs root and an idle machine
	@$(call unless_passed,$(BIN)/python tests/tools/check_tools.py $(ARGS))

durations: $(VENV)/.dev ## update tests/durations.txt from the latest run of each test target
	@$(BIN)/python tests/durations.py $(DURATIONS) $(ARGS)

# Numba's cache beside the source holds one version, so each environment gets its own.
# Deprecations are listed but do not fail the target, because mixed releases of the libraries trigger them in each other.
VERSIONS ?= oldest newest
VERSIONS_DIR ?= build/versions
ALLOW_DEPRECATIONS := -W default::DeprecationWarning -W default::FutureWarning
OLDEST_TESTS := tests/lifecycle/test_life_cycle.py tests/compat/test_installed_versions.py tests/cli/test_broken_environments.py \
  -k "(quick_subset and (single or replicas)) or installed_versions or old_torchao"
NEWEST_TESTS := tests/lifecycle tests/compat/test_installed_versions.py tests/cli/test_broken_environments.py \
  tests/parallel/test_pipeline_batches.py tests/integrations/test_unchanged_scripts.py \
  tests/integrations/test_launched_scripts.py tests/integrations/test_launched_modes.py \
  -k "quick_subset or streamed_cases or entry_point_runs or installed_versions or after_its_summary \
  or new_shape_on_one_shard or share_a_trl_trainer or ddp_is_compressed or local_steps_use or ranks_agree_on"
test-oldest: $(VENV)/.dev ## run the main commands on transformers 4.57 and its contemporaries, with the same PyTorch
	@$(BIN)/python tests/versions.py oldest-stack $(VERSIONS_DIR)/oldest-stack $(PIP_ARGS)
	@$(abspath $(VERSIONS_DIR))/oldest-stack/bin/python -m pytest $(OLDEST_TESTS) $(REPORT) $(ALLOW_DEPRECATIONS) $(ARGS)

test-versions: ## run the main commands on the oldest and the newest of all dependencies; installs about 12 GB
	@code=0; for versions in $(VERSIONS); do \
	  folder="$(abspath $(VERSIONS_DIR))/$$versions"; echo "== installing the $$versions versions in $$folder"; \
	  if [ $$versions = oldest ]; then set -- $(OLDEST_TESTS); else set -- $(NEWEST_TESTS); fi; \
	  $(PYTHON) tests/versions.py $$versions "$$folder" $(PIP_ARGS) && \
	  NUMBA_CACHE_DIR="$$folder/numba-cache" "$$folder/bin/python" -m pytest "$$@" $(ALLOW_DEPRECATIONS) \
	    --junitxml=$(DURATIONS)/$@-$$versions.xml $(RECORD) $(ARGS) \
	    || { echo "== FAILED on the $$versions versions"; code=1; }; \
	done; exit $$code

SCRIPT_ACCEPTANCE := tests/acceptance/test_unchanged_tutorial.py
ACCEPTANCE = $(if $(filter 1,$(SAMPLE)),tests/acceptance --ignore $(SCRIPT_ACCEPTANCE),tests/acceptance/test_two_hosts.py)
acceptance: $(VENV)/.dev ## install the wheel and fine-tune on two hosts at 10 Mbit/s; needs the Hub and root
	@$(BIN)/python -m pytest -m hub -s $(ACCEPTANCE) $(REPORT) $(ARGS)

acceptance-scripts: $(VENV)/.dev ## install the wheel and TRL, and follow the DPO and GRPO tutorial; needs the Hub
	@$(BIN)/python -m pytest -m hub -s $(SCRIPT_ACCEPTANCE) $(REPORT) $(ARGS)

# test-long and test-slow together include test-mishaps.
RELEASE_TARGETS := test test-medium test-long test-cover test-gpu test-pretrained test-oldest docs demo acceptance \
  acceptance-scripts test-slow test-versions test-large test-tools
release-check: ## run every case that has not yet passed on this source, even if one fails; takes hours
	@$(MAKE) --no-print-directory --keep-going --jobs=1 SAMPLE=1 PASSED=$(or $(PASSED),build/passed) $(RELEASE_TARGETS)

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

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
	  { echo "Python 3.11 or newer is needed, found: $$($(PYTHON) --version). Choose one: make PYTHON=python3.12"; exit 1; }
	@echo "== virtual environment in $(VENV)"
	@$(PYTHON) -m venv $(VENV)

$(VENV)/.runtime: pyproject.toml constraints.txt | $(BIN)/python
	$(call install,numba,TrainingKit)
	@touch $@

$(VENV)/.dev: pyproject.toml lab/pyproject.toml constraints.txt | $(BIN)/python
	$(call install,dev,TrainingKit and the tools for tests)
	@$(PIP) --quiet --editable ./lab
	@touch $(VENV)/.runtime $@

# Applies PASSED to a command other than pytest.
unless_passed = $(if $(PASSED),$(call run_once,$(1)),$(1))
run_once = record=$(PASSED)/$(or $(DIGEST),$$($(BIN)/python tests/source_digest.py)); mkdir -p $$record; \
  if [ -e $$record/$@ ]; then echo "$@ has passed earlier on this source."; else $(1) && touch $$record/$@; fi

# pip skips bytecode compilation, because only a quarter of the modules are ever imported. Most of those are
# PyTorch's, which is compiled in the background while the other packages install.
define install
	@echo "== installing PyTorch (some hundred MB on the first time)"
	@$(PIP) torch==2.13.0
	@echo "== installing $(2)"
	@$(BIN)/python -m compileall -q $(VENV)/lib/python3*/site-packages/torch >/dev/null 2>&1 & $(PIP) --quiet --editable '.[$(1)]' && wait
endef
