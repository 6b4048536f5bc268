site_name: TrainingKit
site_description: Train PyTorch models on slow links, unequal machines and machines that fail.
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false
hooks: [docs/site_hooks.py]
exclude_docs: |
  *.py
  __pycache__/
not_in_nav: |
  /results/*
  /benchmarks/claims.md
  /design/README.md
  /examples/*
  /LICENSE.md
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            members_order: source
            filters: ["!^_", "!^(parts|install|loop|run_collective)$"]  # These members of Kit are internal.
            docstring_options: {warn_unknown_params: false, warn_missing_types: false}
nav:
  - Home: README.md
  - Tutorials:
      - Fine-tune on several machines: tutorials/two-machines.md
      - DPO and GRPO with an unchanged script: tutorials/trl.md
      - Compress your own script: tutorials/script.md
      - Attach to your loop: tutorials/attach.md
      - Train from a recipe: tutorials/training.md
      - Python and notebooks: tutorials/python.md
      - Pretraining: tutorials/pretrain.md
      - Examples: examples/README.md
  - How-to guides:
      - Fine-tuning: guides/finetuning.md
      - Chats: guides/chats.md
      - LoRA: guides/lora.md
      - Chat and export: guides/export.md
      - Data: guides/data.md
      - Run a Trainer or TRL script: guides/scripts.md
      - Run a torchrun script: guides/launch.md
      - Run a fine-tuning tool: guides/tools.md
      - Share project files: guides/sharing.md
      - Using compress: guides/compress.md
      - Choosing compression: guides/choosing-compression.md
      - Trainer, TRL, Lightning, Accelerate: guides/integrations.md
      - Clusters, SLURM and Kubernetes: guides/clusters.md
      - Training across the internet: guides/internet.md
      - Hosts that leave and join: guides/elastic.md
      - How many machines help: guides/scaling.md
      - GPUs: guides/gpus.md
      - Model parallelism: guides/parallel.md
      - Planning a layout: guides/planner.md
      - Mixed precision: guides/precision.md
      - Memory: guides/memory.md
      - Tuning and torch.compile: guides/tuning.md
      - Load balancing: guides/balance.md
      - Save, resume and roll back: guides/recovery.md
      - Reports, trackers and callbacks: guides/reports.md
      - Verifying a recipe: guides/verify.md
      - Simulating a network: guides/netlab.md
      - Extending: guides/extending.md
      - Troubleshooting and doctor: guides/troubleshooting.md
  - Reference:
      - Python API: api.md
      - Command line: cli.md
      - Recipe keys: reference/recipes.md
      - reference/hosts.md
      - reference/snapshots.md
      - reference/models.md
      - reference/loops.md
      - Compatibility: reference/compatibility.md
      - Every pair of features: pairs.md
      - reference/versions.md
      - reference/patches.md
      - Wire format: reference/wire-format.md
      - Glossary: reference/glossary.md
      - Changelog: CHANGELOG.md
  - Benchmarks:
      - Overview: benchmarks/README.md
      - benchmarks/headline.md
      - benchmarks/launch.md
      - benchmarks/efficiency.md
      - benchmarks/quality.md
      - benchmarks/frontier.md
      - benchmarks/network.md
      - benchmarks/scale.md
      - benchmarks/chaos.md
      - benchmarks/balance.md
      - benchmarks/precision.md
      - benchmarks/parallel.md
      - Full results: results/README.md
  - Design and development:
      - design/architecture.md
      - design/trainer.md
      - design/models.md
      - design/compression.md
      - design/auto.md
      - design/hosts.md
      - design/replicas.md
      - design/recovery.md
      - design/planning.md
      - design/measurement.md
      - design/testing.md
      - design/rehearsal.md
      - Contributing: CONTRIBUTING.md
      - Security: SECURITY.md
