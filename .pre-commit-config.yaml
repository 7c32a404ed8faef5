# Local hooks only: they run the tools of the environment that `make lint` creates, and download nothing.
# Put its bin directory on PATH first; docs/dev/develop.md says where it is.
default_stages: [pre-commit]
repos:
  - repo: local
    hooks:
      - id: conflict-markers
        name: no conflict markers
        language: system
        entry: sh -c '! grep --line-number --with-filename --extended-regexp "^(<<<<<<<|>>>>>>>) " "$@"' --
        types: [text]
      - id: ruff-check
        name: ruff check
        language: system
        entry: ruff check --force-exclude
        types: [python]
      - id: ruff-format
        name: ruff format --check
        language: system
        entry: ruff format --check --diff --force-exclude
        types: [python]
