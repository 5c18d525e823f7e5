# The hooks use the tools of `pip install -e ".[dev]"`, so that they agree with CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff-check
        entry: ruff check --fix
        language: system
        types: [python]
      - id: ruff-format
        name: ruff-format
        entry: ruff format
        language: system
        types: [python]
      - id: clang-format
        name: clang-format
        entry: clang-format -i
        language: system
        files: \.[ch]$
      - id: import-linter
        name: import-linter
        entry: env PYTHONPATH=client/python lint-imports --no-cache
        language: system
        files: ^client/python/
        pass_filenames: false
