site_name: hpc_fl
site_description: Federated and decentralised training over MPI
use_directory_urls: false # the built site also works when it is opened from disk
exclude_docs: |
  /tools/
  __pycache__/
watch: [hpc_fl, README.md, CHANGELOG.md, CONTRIBUTING.md]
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
  - Home: index.md
  - Install: install.md
  - Tutorial: tutorial.md
  - Speed up a script:
      - scripts/README.md
      - scripts/ddp.md
      - scripts/hsdp.md
      - scripts/frameworks.md
      - scripts/horovod.md
      - scripts/diloco.md
      - scripts/collectives.md
  - Simulate federated learning:
      - federated/README.md
      - federated/papers.md
      - federated/standard-jobs.md
      - federated/own-code.md
      - federated/local-training.md
      - federated/data.md
      - federated/datasets.md
      - federated/science.md
      - federated/pretrained.md
      - federated/compression.md
      - federated/gossip.md
      - federated/many-gpus.md
      - federated/vertical.md
      - federated/asynchrony.md
      - federated/executors.md
      - federated/placement.md
      - federated/language.md
      - federated/train-privately.md
      - federated/privacy.md
      - federated/dp-sgd.md
      - federated/private-data.md
      - federated/search.md
      - federated/telemetry.md
      - federated/extending.md
  - Run on a cluster:
      - cluster/README.md
      - cluster/first-job.md
      - cluster/machines.md
      - cluster/own-script.md
      - cluster/torchrun.md
      - cluster/gpu.md
      - cluster/parallel.md
      - cluster/multidevice.md
      - cluster/checkpoints.md
      - cluster/fault-tolerance.md
      - cluster/prediction.md
  - Train across sites:
      - sites/README.md
      - sites/tables.md
      - sites/subjects.md
      - sites/pooled-fit.md
      - sites/scores.md
      - sites/policy.md
      - sites/connections.md
      - sites/threat-model.md
      - sites/limits.md
  - Algorithms:
      - algorithms/README.md
      - algorithms/fedavg.md
      - algorithms/fedopt.md
      - algorithms/drift.md
      - algorithms/personal.md
      - algorithms/whole-models.md
      - algorithms/convex.md
      - algorithms/robust.md
      - algorithms/gossip.md
      - algorithms/topologies.md
      - algorithms/per-step.md
      - algorithms/collectives.md
      - algorithms/codecs.md
      - algorithms/error-feedback.md
  - Reference:
      - glossary.md
      - reference/configuration.md
      - reference/compatibility.md
      - reference/metrics.md
      - reference/silent.md
      - reference/troubleshooting.md
      - reference/disclosure.md
      - reference/older-releases.md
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
  - Benchmarks:
      - benchmarks/README.md
      - benchmarks/compression.md
      - benchmarks/panel.md
      - benchmarks/simulators.md
      - benchmarks/pretrained.md
      - benchmarks/commands.md
      - benchmarks/round.md
      - benchmarks/strategies.md
      - benchmarks/final-loss.md
      - benchmarks/nodes.md
      - benchmarks/hsdp.md
      - benchmarks/time-to-loss.md
      - benchmarks/diloco.md
      - benchmarks/collectives.md
      - benchmarks/horovod.md
      - benchmarks/gossip.md
      - benchmarks/step.md
      - benchmarks/scaling.md
      - benchmarks/split-models.md
      - benchmarks/faults.md
      - benchmarks/privacy.md
      - kernels.md
  - Development:
      - architecture.md
      - decisions.md
      - contributing.md
      - development/panel.md
      - development/targets.md
      - development/experiments.md
      - development/netlab.md
      - changelog.md
