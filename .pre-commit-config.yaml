# After `pipx run pre-commit install`, each commit is formatted and checked with the tools in .venv (`make setup`), and each push runs `make lint`.
default_install_hook_types: [pre-commit, pre-push]
repos:
  - repo: local
    hooks:
      - id: format
        name: ruff format
        language: system
        entry: .venv/bin/ruff format --force-exclude
        types_or: [python, pyi]
      - id: check
        name: ruff check
        language: system
        entry: .venv/bin/ruff check --fix --force-exclude
        types_or: [python, pyi]
      - id: proto
        name: buf format
        language: system
        entry: .venv/bin/buf format --write
        pass_filenames: false
        types: [proto]
      - id: lint
        name: make lint
        language: system
        entry: make lint
        pass_filenames: false
        stages: [pre-push]
