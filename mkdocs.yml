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
  /design/README.md
  /examples/*
  /lab/README.md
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
  - contents.md
  - Start:
      - tutorials/is-it-for-me.md
      - tutorials/install.md
      - tutorials/first-finetune.md
      - tutorials/two-machines.md
      - tutorials/lend.md
      - tutorials/trl.md
      - tutorials/cluster.md
      - tutorials/phases.md
      - tutorials/how-it-works.md
      - questions.md
  - Tasks:
      - guides/ways-in.md
      - guides/data.md
      - guides/memory.md
      - guides/internet.md
      - guides/reports.md
      - guides/recovery.md
      - guides/export.md
      - guides/launch.md
      - guides/tools.md
      - guides/own-loop.md
      - guides/pretrain.md
      - guides/clusters.md
      - guides/speed.md
      - guides/troubleshooting.md
      - Examples: examples/README.md
  - Reference:
      - reference/commands.md
      - All options: cli.md
      - Python API: api.md
      - reference/recipes.md
      - reference/data.md
      - reference/models.md
      - reference/hosts.md
      - reference/scripts.md
      - reference/loops.md
      - reference/snapshots.md
      - reference/compression.md
      - reference/parallel.md
      - reference/gpus.md
      - reference/files.md
      - reference/compatibility.md
      - Every pair of features: pairs.md
      - reference/versions.md
      - Security: SECURITY.md
      - Changelog: CHANGELOG.md
  - Benchmarks:
      - Overview: benchmarks/README.md
      - benchmarks/scale.md
      - benchmarks/quality.md
      - benchmarks/speed.md
      - benchmarks/techniques.md
      - Full results: results/README.md
  - For contributors:
      - CONTRIBUTING.md
      - design/architecture.md
      - design/extending.md
      - design/trainer.md
      - design/models.md
      - design/compression.md
      - design/wire-format.md
      - design/auto.md
      - design/hosts.md
      - design/replicas.md
      - design/recovery.md
      - design/planning.md
      - design/patches.md
      - design/measurement.md
      - design/testing.md
      - design/netlab.md
      - design/rehearsal.md
