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
      - id: shellcheck
        name: shellcheck
        entry: shellcheck --severity=warning
        language: system
        types: [shell]
      - id: patterns
        name: no C calls that hide errors
        entry: '(?<![\w.>])(v?sprintf|strn?cpy|strn?cat|ato(i|l|ll|f)|strtok|assert|u?sleep)\('
        language: pygrep
        files: ^(server|client|common|proto)/.*\.[ch]$
      - id: patterns
        name: no comparisons that accept NaN; use assert_exactly() of tests/support/exactly.h
        entry: '\bassert_(float|double)_(not_)?equal\b'
        language: pygrep
        files: \.[ch]$
      - id: patterns
        name: no notes for later
        entry: '\b(TO[D]O|FIX[M]E|X[X]X|HA[C]K)\b'
        language: pygrep
        types: [text]
        exclude: ^tests/fuzz/corpus/
      - id: patterns
        name: no paths of one machine
        entry: '(?<![\w.$}/-])/(home|root|work|workspace|mnt|Users|build)/[\w.]'
        language: pygrep
        types: [text]
        exclude: ^tests/fuzz/corpus/
