# These hooks use the tools in .venv, so their versions match `make check`. Run `make venv` first.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: Lint
        entry: .venv/bin/python -m ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: Format
        entry: .venv/bin/python -m ruff format --force-exclude
        language: system
        types_or: [python, pyi, markdown]
        require_serial: true
      - id: lint-imports
        name: Check import rules
        entry: .venv/bin/python .venv/bin/lint-imports --no-cache --no-logo
        language: system
        files: ^(fogactors/.*\.py|\.importlinter)$
        pass_filenames: false
