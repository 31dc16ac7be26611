# `make docs` builds the site into site/ and treats warnings as errors. The site loads nothing from the network, and
# it can be opened from disk. Its search needs a web server, such as `mkdocs serve`.
site_name: LOSCAR
site_description: Train one PyTorch model on several machines over ordinary internet connections
docs_dir: docs
site_dir: site
use_directory_urls: false
exclude_docs: |
  *.py
  __pycache__/
hooks:
  - docs/mkdocs_hooks.py

theme:
  name: material
  font: false
  features:
    - navigation.tabs
    - navigation.indexes
    - navigation.top
    - content.code.copy
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle:
        icon: material/weather-night
        name: Dark colors
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle:
        icon: material/weather-sunny
        name: Light colors

extra_css:
  - site.css

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [., worker, proto]
          options:
            docstring_style: google
            docstring_section_style: list
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false
            extensions: ["docs/mkdocs_hooks.py:DoctestExamples"]
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            preload_modules: [loscar_core]
            separate_signature: true
            show_root_heading: true
            show_source: false
            show_symbol_type_heading: true

markdown_extensions:
  - attr_list
  - md_in_html
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify
        kwds:
          case: lower
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Getting started:
      - Overview: index.md
      - Quickstart: quickstart.md
      - Fine-tune an LLM with LoRA: tutorial-lora.md
      - Does another machine help?: speedup.md
      - Limitations: limitations.md
  - Guides:
      - Run your script: scripts.md
      - Training libraries: libraries.md
      - Use GPUs: gpus.md
      - Train on different data: split-data.md
      - Write a training loop: training-loop.md
      - Manage a run: runs.md
      - Work with many runs: many-runs.md
      - Monitor a run: monitoring.md
      - Launch over SSH: hosts.md
      - Connect machines: networking.md
      - Slow and metered connections: bandwidth.md
      - Deploy with Docker Compose: compose.md
      - Deploy on a cluster: clusters.md
      - Load-test a server: load-testing.md
      - Simulate and compare methods: experiments.md
      - Troubleshooting: troubleshooting.md
  - Concepts:
      - How it works: how-it-works.md
      - Algorithm: algorithm.md
  - Results:
      - Results: results.md
      - Papers: papers.md
  - Reference:
      - Python API: reference/api.md
      - Command line:
          - reference/cli/index.md
          - loscar launch: reference/cli/launch.md
          - loscar join: reference/cli/join.md
          - loscar runs: reference/cli/runs.md
          - loscar status: reference/cli/status.md
          - loscar logs: reference/cli/logs.md
          - loscar attach: reference/cli/attach.md
          - loscar pause: reference/cli/pause.md
          - loscar resume: reference/cli/resume.md
          - loscar stop: reference/cli/stop.md
          - loscar fetch: reference/cli/fetch.md
          - loscar report: reference/cli/report.md
          - loscar rm: reference/cli/rm.md
          - loscar hosts: reference/cli/hosts.md
          - loscar clean: reference/cli/clean.md
          - loscar server: reference/cli/server.md
          - loscar doctor: reference/cli/doctor.md
          - loscar invite: reference/cli/invite.md
          - loscar run: reference/cli/run.md
          - loscar compare: reference/cli/compare.md
          - loscar simulate: reference/cli/simulate.md
          - loscar loadtest: reference/cli/loadtest.md
          - loscar evaluate: reference/cli/evaluate.md
          - loscar link: reference/cli/link.md
      - Environment variables: reference/environment.md
      - Emulated links: reference/links.md
      - Exit codes: reference/exit-codes.md
      - Failures: reference/failures.md
      - Output files: reference/output-files.md
      - Status fields: reference/status-fields.md
      - Summary fields: reference/summary-fields.md
      - Metrics: reference/metrics.md
      - Compatibility: compatibility.md
      - Security: security.md
      - Protocol: reference/protocol.md
      - gRPC service: reference/service.md
  - Development:
      - Contributing: development/contributing.md
      - Architecture: development/architecture.md
      - Design decisions: development/design.md
      - Testing: development/testing.md
      - Changelog: changelog.md
