site_name: hpc_fl
site_description: Federated and decentralised training over MPI
use_directory_urls: false # the built site also works when it is opened from disk
exclude_docs: |
  /tools/
  __pycache__/
not_in_nav: /development/benchmarks/reports/
watch: [hpc_fl, benchmarks, README.md, CHANGELOG.md, CONTRIBUTING.md]
hooks: [docs/tools/site_hooks.py]

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # no requests to other hosts
  features: [navigation.tabs, navigation.top, content.code.copy]

extra_css: [stylesheets/wide.css]

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 2
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the anchors that code hosts use

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            extensions: [docs/tools/docstring_roles.py]
            filters: ["!^_"]
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Start:
      - index.md
      - install.md
      - tutorial.md
  - Train your model:
      - train/model.md
      - train/data.md
      - train/pretrained.md
      - train/own-loop.md
      - train/methods.md
      - train/results.md
      - train/standard-jobs.md
      - train/simulation.md
      - train/extending.md
  - Communicate less:
      - communicate/compression.md
      - communicate/gossip.md
      - communicate/diloco.md
      - communicate/asynchrony.md
  - Your own script:
      - scripts/ddp.md
      - scripts/frameworks.md
      - scripts/horovod.md
      - scripts/rounds.md
  - Clusters:
      - cluster/slurm.md
      - cluster/machines.md
      - cluster/gpu.md
      - cluster/split.md
      - cluster/checkpoints.md
      - cluster/fault-tolerance.md
  - Privacy and sites:
      - privacy/guarantees.md
      - privacy/dp-sgd.md
      - privacy/sites.md
      - privacy/tables.md
      - privacy/policy.md
      - privacy/threat-model.md
      - privacy/vertical.md
  - Algorithms:
      - algorithms/strategies.md
      - algorithms/codecs.md
      - algorithms/collectives.md
      - algorithms/gossip.md
      - algorithms/robust.md
      - algorithms/per-step.md
      - algorithms/kernels.md
  - Benchmarks:
      - benchmarks/results.md
      - benchmarks/scaling.md
  - Reference:
      - reference/limits.md
      - reference/troubleshooting.md
      - reference/metrics.md
      - reference/glossary.md
      - changelog.md
      - reference/configuration.md
      - reference/compatibility.md
      - reference/disclosure.md
      - reference/cli.md
      - API:
          - reference/api/train.md
          - reference/api/data.md
          - reference/api/models.md
          - reference/api/strategies.md
          - reference/api/compression.md
          - reference/api/gossip.md
          - reference/api/scripts.md
          - reference/api/horovod.md
          - reference/api/privacy.md
          - reference/api/errors.md
  - Development:
      - contributing.md
      - development/architecture.md
      - development/decisions.md
      - development/panel.md
      - development/netlab.md
      - development/benchmarks/README.md
