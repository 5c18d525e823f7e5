site_name: gradfold
site_description: A gradient accumulation service with exact sums, for distributed training
site_dir: build/docs
strict: true
exclude_docs: |
  /hooks.py
  __pycache__/
hooks: [docs/hooks.py]

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [client/python]
          options:
            filters: ["!^_"]
            members_order: source
            show_root_heading: true
            show_source: false

nav:
  - Start:
      - index.md
      - install.md
  - The parameter server:
      - push-pull.md
      - weights.md
      - tables.md
      - optimizer.md
      - federated.md
      - spread.md
      - backups.md
      - testing.md
  - Training:
      - elastic.md
      - pytorch.md
      - trainer.md
      - checks.md
      - machines.md
      - performance.md
      - torch-distributed.md
  - Operation:
      - deploy.md
      - fault-tolerance.md
      - monitoring.md
      - security.md
  - Reference:
      - reference/api.md
      - reference/commands.md
      - reference/protocol.md
      - benchmarks.md
      - changelog.md
  - Design:
      - design/server.md
      - design/spread.md
      - design/exact-summation.md
      - design/elastic.md
      - design/members.md
      - design/clients.md
