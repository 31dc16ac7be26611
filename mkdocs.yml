# The documentation as a site: `make docs` builds it into site/, with warnings as errors. No asset comes from the
# network, and pages can be opened from the disk.
site_name: LOSCAR
site_description: Train one PyTorch model on unequal machines that are joined by slow links
docs_dir: docs
site_dir: site
use_directory_urls: false
exclude_docs: "*.py"
hooks:
  - docs/mkdocs_hooks.py

theme:
  name: material
  font: false
  features:
    - navigation.sections
    - navigation.top
    - content.code.copy
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle:
        icon: material/weather-night
        name: Dark colours
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle:
        icon: material/weather-sunny
        name: Light colours

extra_css:
  - site.css

plugins:
  - search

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
  - Home: index.md
  - Quickstart: quickstart.md
  - How it works: how-it-works.md
  - LOSCAR and other systems: others.md
  - Training:
      - Your own model and loop: own-model.md
      - Training libraries: libraries.md
      - A language model at home: home.md
      - Hugging Face and Lightning: huggingface.md
      - What to do with the model: after-the-run.md
      - Tasks: tasks.md
      - Choosing the settings: choosing.md
      - Planning a run: plan.md
      - Methods: methods.md
      - Footguns: footguns.md
  - Running:
      - Deployment: deploy.md
      - Stopping and going on: resuming.md
      - Failures: failures.md
      - The dashboard: dashboard.md
      - Metrics and logs: metrics.md
      - TensorBoard and Weights & Biases: writers.md
      - Several servers: shards.md
      - On a Ray cluster: ray.md
  - Measuring:
      - Measured results: results.md
      - "The papers' experiments": paper.md
      - Comparing, reporting, load tests: compare.md
      - Links: links.md
      - How failures are tested: reliability.md
  - Reference:
      - The command line: cli.md
      - The run folder: run-folder.md
      - Glossary: glossary.md
  - Inside:
      - The algorithm: algorithm.md
      - The protocol: protocol.md
      - Coordinate selection: selection.md
      - Architecture: architecture.md
      - Design decisions: design.md
      - How to write a protocol like this: writing-protocols.md
