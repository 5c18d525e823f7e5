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
  - index.md
  - quickstart.md
  - The service:
      - elastic.md
      - elastic-trainer.md
      - parameter-server.md
      - c-client.md
      - collectives.md
      - operations.md
      - security.md
      - dashboard.md
  - The backend for PyTorch:
      - backend.md
      - compression.md
      - clusters.md
  - troubleshooting.md
  - benchmarks.md
  - Reference:
      - reference/cli.md
      - reference/commands.md
      - reference/compression.md
      - reference/backend.md
      - reference/patches.md
      - reference/server.md
      - reference/python.md
      - reference/c.md
      - reference/protocol.md
      - reference/glossary.md
  - Design:
      - design/python.md
      - design/server.md
      - design/fold.md
      - design/client.md
      - design/elastic.md
  - changelog.md
