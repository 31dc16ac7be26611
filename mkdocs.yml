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
      - Installation: installation.md
      - Quickstart: quickstart.md
      - "Tutorial: fine-tune an LLM with LoRA": tutorial-lora.md
      - Does another machine help?: speedup.md
      - Limitations: limitations.md
      - Compatibility: compatibility.md
  - Guides:
      - Run your script: guides/split-work.md
      - Launch over SSH: guides/hosts.md
      - Combine unequal machines: guides/unequal-machines.md
      - Manage a run: guides/runs.md
      - Connect machines: guides/networking.md
      - Train over a slow connection: guides/slow-links.md
      - Monitor a run: guides/monitoring.md
      - Use GPUs: guides/gpus.md
      - Shard a large model: guides/sharded-models.md
      - Train on different data: guides/split-data.md
      - Write a training loop: guides/training-loop.md
      - Training libraries: guides/libraries.md
      - Tune communication: guides/tuning.md
      - Deploy a server and workers: guides/clusters.md
      - Deploy with Docker Compose: guides/docker-compose.md
      - Load-test a server: guides/load-testing.md
      - Simulate and compare methods: guides/experiments.md
  - Concepts:
      - How it works: concepts/how-it-works.md
      - LOSCAR, DiLoCo and other systems: concepts/comparison.md
      - Fault tolerance and security: concepts/fault-tolerance.md
      - Algorithm: concepts/algorithm.md
  - Results: results.md
  - Troubleshooting: troubleshooting.md
  - Reference:
      - Python API: reference/api.md
      - Command line:
          - reference/cli/index.md
          - loscar launch: reference/cli/launch.md
          - loscar join: reference/cli/join.md
          - loscar status: reference/cli/status.md
          - loscar logs: reference/cli/logs.md
          - loscar fetch: reference/cli/fetch.md
          - loscar stop: reference/cli/stop.md
          - loscar server: reference/cli/server.md
          - loscar doctor: reference/cli/doctor.md
          - loscar invite: reference/cli/invite.md
          - loscar run: reference/cli/run.md
          - loscar compare: reference/cli/compare.md
          - loscar report: reference/cli/report.md
          - loscar simulate: reference/cli/simulate.md
          - loscar loadtest: reference/cli/loadtest.md
          - loscar evaluate: reference/cli/evaluate.md
          - loscar link: reference/cli/link.md
      - Supported scripts: reference/scripts.md
      - Supported libraries: reference/libraries.md
      - Restarts: reference/restarts.md
      - SSH hosts: reference/ssh-hosts.md
      - Proxies and certificates: reference/proxies.md
      - Summary and dashboard: reference/dashboard.md
      - Load test results: reference/load-test.md
      - Environment variables: reference/environment.md
      - Exit codes: reference/exit-codes.md
      - Status fields: reference/status-fields.md
      - Metrics: reference/metrics.md
      - Output files: reference/output-files.md
      - Built-in tasks: reference/tasks.md
      - Network emulation: reference/network-emulation.md
      - Protocol: reference/protocol.md
      - gRPC service: reference/service.md
      - Glossary: reference/glossary.md
  - Development:
      - Architecture: development/architecture.md
      - Design decisions: development/design.md
