# The test targets, which the Makefile includes. docs/design/testing.md explains the three tiers.

.PHONY: test-ci test-all test-unmarked test-long test-cover test-gpu test-slow test-mishaps test-pretrained test-large
.PHONY: test-float8 test-torchvision test-oldest test-versions test-tools test-demo acceptance acceptance-scripts durations

# One pytest worker per core, and one more, because tests often wait for other hosts. Each needs up to 2 GB of memory.
CORES := $(shell cores=$$(env -u OMP_NUM_THREADS nproc); echo $$((cores < 8 ? cores : 8)))
JOBS ?= $(shell echo $$(($(CORES) + 1)))
# Each target stores the result and the duration of every test.
DURATIONS := build/durations
REPORT = --junitxml=$(DURATIONS)/$@.xml --passed=$(PASSED)
# With PASSED=FOLDER, a target records the cases that pass on this source, and skips those that already have.
PASSED ?=
unless_passed = $(if $(PASSED),$(call run_once,$(1)),$(1))
run_once = record=$(PASSED)/$$($(BIN)/python tests/source_digest.py); mkdir -p $$record; \
  if [ -e $$record/$@ ]; then echo "$@ has passed earlier on this source."; else $(1) && touch $$record/$@; fi
# With TIER=ci, a part runs only its cases of that tier.
TIER ?=
PYTEST = $(BIN)/python -m pytest -n $(JOBS) --dist loadfile $(REPORT) $(if $(TIER),--tier $(TIER))
UNMARKED := not (slow or gpu or cover or long)
# Runs a command in its own process group, and keeps the tests marked `alone` waiting until it ends.
BESIDE_TESTS := $(BIN)/python -c 'import fcntl, os, sys; os.setsid(); lock = os.open("tests/scheduling.py", os.O_RDONLY); \
  fcntl.flock(lock, fcntl.LOCK_SH); os.set_inheritable(lock, True); os.execv(sys.argv[1], sys.argv[1:])'
# The tests start hundreds of processes, which would each recompile the package without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE

# Huge pages make the tests' many forks and page faults cheaper, also where Linux grants them only on request.
test test-unmarked: export GLIBC_TUNABLES ?= glibc.malloc.hugetlb=1
test: style ## run the linters, the quick tests and one real run of each entry point
	@echo "== pytest"
	@types=$$(mktemp); trap 'kill -s TERM -- -$$pyright 2>/dev/null; rm -f $$types' EXIT; trap 'exit 130' INT TERM; \
	  $(BESIDE_TESTS) $(BIN)/pyright >$$types 2>&1 & pyright=$$!; \
	  $(PYTEST) --tier quick $(ARGS); code=$$?; \
	  wait $$pyright || code=1; echo "== pyright"; cat $$types; exit $$code

check: $(VENV)/.dev ## check style, import layers, types and the tests affected since the main branch; one minute
	@echo "== ruff";         $(BIN)/ruff check --quiet . && $(BIN)/ruff format --quiet --check . || { echo "Run: make format"; exit 1; }
	@echo "== lint-imports"; said=$$($(BIN)/lint-imports 2>&1) || { echo "$$said"; exit 1; }
	@echo "== pyright";      files=$$($(BIN)/python tests/affected.py sources); [ -z "$$files" ] || $(BIN)/pyright $$files
	@echo "== pytest";       files=$$($(BIN)/python tests/affected.py); \
	  [ -z "$$files" ] || $(BIN)/python -m pytest -m "$(UNMARKED)" --for-seconds 25 $$files

CI_PARTS := test-unmarked test-long test-cover test-gpu test-float8 test-torchvision test-pretrained test-oldest docs acceptance
test-ci: ## run the tests that CI adds to `make test`, with the list in tests/ci.txt; up to an hour
	@$(MAKE) --no-print-directory --keep-going --jobs=1 TIER=ci $(CI_PARTS)

# test-long and test-slow together include test-mishaps.
ALL_PARTS := test $(CI_PARTS) test-demo acceptance-scripts test-slow test-versions test-large test-tools
test-all: ## run every case that has not yet passed on this source, even if one fails; takes hours
	@$(MAKE) --no-print-directory --keep-going --jobs=1 PASSED=$(or $(PASSED),build/passed) $(ALL_PARTS)

# The parts of these tiers follow. A test belongs to its first marker, in the order hub, slow, gpu, cover, long.
test-unmarked: $(VENV)/.dev
	@$(PYTEST) -m "$(UNMARKED)" --tier ci $(ARGS)

test-long: $(VENV)/.dev
	@$(PYTEST) -m "long and not (slow or gpu or cover)" $(ARGS)

test-cover test-gpu test-pretrained: JOBS = $(CORES)
test-cover: $(VENV)/.dev
	@$(PYTEST) --dist load -m "cover and not (slow or gpu)" $(ARGS)

# test-float8 runs this file. It would skip here for lack of torchao, which --require-gpu forbids.
FLOAT8_GPU_TESTS := tests/gpu/test_large_model_defaults.py
test-gpu: $(VENV)/.dev
	@$(PYTEST) -m "gpu and not slow" --require-gpu --ignore $(FLOAT8_GPU_TESTS) $(ARGS)

# torchao and torchvision stay out of .venv, because transformers would import them in every process, which takes seconds.
TORCHAO := build/torchao-0.18.0
TORCHVISION := build/torchvision-0.29.2
$(TORCHAO) $(TORCHVISION): | $(VENV)/.dev
	@$(PIP) --quiet --no-deps --target $@ $(subst -,==,$(@F)) || { rm -rf $@; exit 1; }

test-float8: $(VENV)/.dev $(TORCHAO)
	@PYTHONPATH=$(abspath $(TORCHAO)) $(BIN)/python -m pytest tests/precision/test_formats.py tests/parallel/test_tensor_fp8.py \
	  -k torchao $(REPORT) $(ARGS)
	@PYTHONPATH=$(abspath $(TORCHAO)) $(BIN)/python -m pytest $(FLOAT8_GPU_TESTS) -m gpu --require-gpu \
	  $(REPORT) --junitxml=$(DURATIONS)/$@-gpu.xml $(ARGS)

test-torchvision bench-images: $(TORCHVISION)
test-torchvision bench-images: export PYTHONPATH = $(abspath $(TORCHVISION))
test-torchvision: $(VENV)/.dev
	@$(BIN)/python -c 'import torchvision'  # The tests would otherwise skip.
	@$(BIN)/python -m pytest tests/data/sources/test_image_augmentation.py tests/cli/test_photo_recipe.py \
	  -m 'not slow' -k torchvision $(REPORT) $(ARGS)

test-demo: $(VENV)/.runtime
	@$(call unless_passed,$(MAKE) --no-print-directory demo)

# A few files hold most of these tests, so idle workers take over cases from busy ones.
test-slow: $(VENV)/.dev
	@$(PYTEST) --dist worksteal -m "gpu and slow" --junitxml=$(DURATIONS)/$@-gpu.xml $(ARGS); code=$$?; \
	  $(PYTEST) --dist worksteal -m "slow and not (hub or gpu)" $(ARGS) && exit $$code

# Kill, signal and freeze a host at every failpoint, on CPUs and then on simulated GPUs.
# ARGS may select cases of only one of the two, and pytest exits with 5 if it finds none.
MISHAPS := $(addprefix tests/trainer/membership/test_,failpoints.py split_failpoints.py late_hosts.py nccl_failures.py)
test-mishaps: $(VENV)/.dev
	@$(PYTEST) --dist load -m "not gpu" $(MISHAPS) $(ARGS); cpu=$$?; \
	  $(PYTEST) --dist load -m gpu --require-gpu --junitxml=$(DURATIONS)/$@-gpu.xml $(MISHAPS) $(ARGS); gpu=$$?; \
	  case $$cpu,$$gpu in 0,0 | 0,5 | 5,0) ;; *) exit 1 ;; esac

# Compare each task with transformers on real pretrained models; needs the Hub.
test-pretrained: $(VENV)/.dev
	@$(BIN)/python -m pytest -n $(JOBS) -m hub tests/pretrained $(REPORT) $(ARGS)

# Train, resume and export a 1.1B model under memory limits; needs 12 GB of RAM and 20 GB of disk.
test-large: $(VENV)/.runtime
	@$(call unless_passed,$(BIN)/python tests/large_model.py $(ARGS))

# Run nine fine-tuning tools on two hosts against torchrun; needs root and an idle machine.
test-tools: $(VENV)/.dev
	@PYTHONPATH=tests TOOLS_PASSED=$(PASSED) $(BIN)/python tests/tools/check_tools.py $(ARGS)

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
# Run the main commands on transformers 4.57 and its contemporaries, with the same PyTorch.
test-oldest: $(VENV)/.dev
	@$(BIN)/python tests/versions.py oldest-stack $(VERSIONS_DIR)/oldest-stack $(PIP_ARGS)
	@$(abspath $(VERSIONS_DIR))/oldest-stack/bin/python -m pytest $(OLDEST_TESTS) $(REPORT) $(ALLOW_DEPRECATIONS) $(ARGS)

# Run the main commands on the oldest and the newest of all dependencies; downloads about 4 GB.
test-versions:
	@code=0; for versions in $(VERSIONS); do \
	  folder="$(abspath $(VERSIONS_DIR))/$$versions"; echo "== installing the $$versions versions in $$folder"; \
	  if [ $$versions = oldest ]; then set -- $(OLDEST_TESTS); else set -- $(NEWEST_TESTS); fi; \
	  $(PYTHON) tests/versions.py $$versions "$$folder" $(PIP_ARGS) && \
	  NUMBA_CACHE_DIR="$$folder/numba-cache" "$$folder/bin/python" -m pytest "$$@" $(ALLOW_DEPRECATIONS) \
	    --junitxml=$(DURATIONS)/$@-$$versions.xml --passed=$(PASSED) $(ARGS) \
	    || { echo "== FAILED on the $$versions versions"; code=1; }; \
	done; exit $$code

SCRIPT_ACCEPTANCE := tests/acceptance/test_unchanged_tutorial.py
ACCEPTANCE = $(if $(TIER),tests/acceptance/test_two_hosts.py,tests/acceptance --ignore $(SCRIPT_ACCEPTANCE))
# Install the wheel and fine-tune on two hosts at 10 Mbit/s; needs the Hub and root.
acceptance: $(VENV)/.dev
	@$(BIN)/python -m pytest -m hub -s $(ACCEPTANCE) $(REPORT) $(ARGS)

# Install the wheel and TRL, and follow the DPO and GRPO tutorial; needs the Hub.
acceptance-scripts: $(VENV)/.dev
	@$(BIN)/python -m pytest -m hub -s $(SCRIPT_ACCEPTANCE) $(REPORT) $(ARGS)
