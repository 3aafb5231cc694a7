# The quick part of scripts/check, which must have run once. The hooks use the ruff that it has
# installed, so that requirements-dev.txt is the only place with its version.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: lint
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
        require_serial: true
      - id: ruff-format
        name: layout
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
        require_serial: true
