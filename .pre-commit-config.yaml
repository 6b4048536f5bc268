# The tools of .venv (made by `make dev`), so that a commit is checked by what CI runs.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff check
        entry: .venv/bin/ruff check
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --check
        language: system
        types_or: [python, pyi]
      - id: pyright
        name: pyright
        entry: .venv/bin/pyright
        language: system
        files: ^((lab/)?src/.*\.pyi?|pyproject\.toml)$
        pass_filenames: false
      - id: lint-imports
        name: import layers
        entry: .venv/bin/lint-imports
        language: system
        files: ^((lab/)?src/.*\.py|pyproject\.toml)$
        pass_filenames: false
