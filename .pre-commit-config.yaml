# The hooks use the tools in .venv (created by `make lint`), so their versions match CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
      - id: generated-docs
        name: generated docs are up to date
        entry: .venv/bin/python docs/generate.py --check
        language: system
        files: ^(gossipcache|docs)/
        pass_filenames: false
