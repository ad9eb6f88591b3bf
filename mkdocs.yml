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
            show_root_toc_entry: false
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
      - reference/configuration.md
      - reference/compatibility.md
      - reference/disclosure.md
      - reference/cli.md
      - API:
          - hpc_fl: reference/api/hpc_fl.md
          - hpc_fl.config: reference/api/hpc_fl.config.md
          - hpc_fl.data: reference/api/hpc_fl.data.md
          - hpc_fl.tables: reference/api/hpc_fl.tables.md
          - hpc_fl.models: reference/api/hpc_fl.models.md
          - hpc_fl.strategies: reference/api/hpc_fl.strategies.md
          - hpc_fl.compression: reference/api/hpc_fl.compression.md
          - hpc_fl.collectives: reference/api/hpc_fl.collectives.md
          - hpc_fl.gossip: reference/api/hpc_fl.gossip.md
          - hpc_fl.gossip.topology: reference/api/hpc_fl.gossip.topology.md
          - hpc_fl.optimizers: reference/api/hpc_fl.optimizers.md
          - hpc_fl.optimizers.diloco: reference/api/hpc_fl.optimizers.diloco.md
          - hpc_fl.parallel: reference/api/hpc_fl.parallel.md
          - hpc_fl.ddp: reference/api/hpc_fl.ddp.md
          - hpc_fl.integrations: reference/api/hpc_fl.integrations.md
          - hpc_fl.integrations.transformers: reference/api/hpc_fl.integrations.transformers.md
          - hpc_fl.integrations.lightning: reference/api/hpc_fl.integrations.lightning.md
          - hpc_fl.integrations.accelerate: reference/api/hpc_fl.integrations.accelerate.md
          - hpc_fl.horovod: reference/api/hpc_fl.horovod.md
          - hpc_fl.exchange: reference/api/hpc_fl.exchange.md
          - hpc_fl.privacy: reference/api/hpc_fl.privacy.md
          - hpc_fl.sites.policy: reference/api/hpc_fl.sites.policy.md
          - hpc_fl.exchange.robust: reference/api/hpc_fl.exchange.robust.md
          - hpc_fl.engine.rounds: reference/api/hpc_fl.engine.rounds.md
          - hpc_fl.checkpoint: reference/api/hpc_fl.checkpoint.md
          - hpc_fl.core.telemetry: reference/api/hpc_fl.core.telemetry.md
          - hpc_fl.comm: reference/api/hpc_fl.comm.md
          - hpc_fl.compression.backends: reference/api/hpc_fl.compression.backends.md
  - Development:
      - changelog.md
      - contributing.md
      - development/architecture.md
      - development/decisions.md
      - development/panel.md
      - development/netlab.md
      - development/benchmarks/README.md
