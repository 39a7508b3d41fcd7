site_name: paramserver
site_description: A fault-tolerant parameter server whose sharded weights are replicated with Raft or Paxos

theme:
  name: material
  font: false  # web fonts would need the network
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

extra_css: [site.css]

hooks: [tools/docs_hooks.py]

plugins:
  - search
  - offline

markdown_extensions:
  - admonition
  - tables
  - pymdownx.highlight
  - pymdownx.magiclink
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as on GitHub

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

not_in_nav: |
  /adr/
  /repository/

# tools/docs_hooks.py adds the pages under repository/, which are files outside docs/.
# The last tab is the contributors' guide, and all other tabs are the manual.
nav:
  - Start:
      - Home: README.md
      - when-to-use.md
      - concepts.md
      - guarantees.md
      - repository/examples/README.md
  - Train:
      - From the command line:
          - Install and start: repository/README.md
          - models.md
          - guide/launch.md
          - guide/watch.md
      - With NumPy or CuPy:
          - "Tutorial: port a NumPy script": tutorial-numpy.md
          - guide/client.md
          - guide/gpus.md
          - guide/learning-rate.md
          - guide/partial-gradients.md
          - guide/precision.md
          - guide/asynchronous.md
          - guide/diloco.md
          - guide/slow-links.md
      - Manage a model:
          - guide/checkpoints.md
          - guide/changes.md
          - guide/export.md
          - guide/locks.md
  - Fault benchmark:
      - faults.md
      - compare.md
  - Tables, streams and serving:
      - "Tutorial: learn from a stream": tutorial-online.md
      - guide/tables.md
      - guide/streams.md
      - guide/serving.md
      - guide/publish.md
  - Frameworks:
      - guide/libraries.md
      - PyTorch through the servers:
          - "Tutorial: train through the servers": tutorial.md
          - Replace DDP: guide/from-ddp.md
          - DistributedOptimizer: guide/pytorch.md
          - guide/collectives.md
          - guide/optimizers.md
          - guide/tables-pytorch.md
      - Other frameworks:
          - guide/jax.md
          - guide/keras.md
          - guide/federated.md
          - guide/transformers.md
          - guide/lightning.md
      - Keep DDP with Run:
          - "Tutorial: keep DDP": tutorial-run.md
          - DDP or FSDP2: guide/run.md
          - Failures and preemption: guide/run-failures.md
          - guide/versions.md
  - Operate:
      - Set up:
          - operate/sizing.md
          - operate/start.md
          - operate/deploy.md
          - operate/autoscaling.md
          - operate/security.md
      - Watch:
          - operate/monitoring.md
          - operate/healing.md
          - operate/runbook.md
      - Maintain:
          - operate/nodes.md
          - operate/backup.md
          - operate/disks.md
          - operate/upgrade.md
  - Benchmarks: benchmarks.md
  - Reference:
      - Python API:
          - Overview: api.md
          - reference/client.md
          - reference/spec.md
          - reference/publishing.md
          - reference/torch.md
          - reference/trainers.md
          - reference/jax.md
          - reference/aio.md
          - reference/types.md
          - reference/errors.md
      - protocol.md
      - reference/commands.md
      - stability.md
      - repository/CHANGELOG.md
  - Contributors' guide:
      - Overview: internals/README.md
      - repository/CONTRIBUTING.md
      - How it works:
          - internals/architecture.md
          - internals/consensus.md
          - internals/paxos.md
          - internals/policies.md
          - internals/flow-control.md
          - internals/tables.md
          - internals/publishing.md
          - internals/run.md
          - internals/adapters.md
          - internals/native.md
      - internals/glossary.md
      - invariants.md
      - formats.md
      - testing.md
      - internals/extending.md
      - Decision records: adr/README.md
