site_name: paramserver
site_description: Fault-tolerant data-parallel training on Raft-replicated parameter servers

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
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_section_style: list
            docstring_options: {returns_multiple_items: false, returns_named_value: false}
            extensions: [tools/docs_api.py]
            filters: ["!^_"]
            inherited_members: true
            line_length: 88
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
            show_symbol_type_toc: true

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
nav:
  - Start:
      - Home: README.md
      - Overview and installation: repository/README.md
      - Choose a mode: when-to-use.md
      - concepts.md
      - examples.md
      - faults.md
      - stability.md
      - Benchmarks:
          - benchmarks.md
          - benchmarks/run.md
          - benchmarks/faults.md
          - benchmarks/tables.md
          - benchmarks/push-pull.md
          - benchmarks/real-size.md
          - benchmarks/deployed.md
          - benchmarks/commit.md
          - benchmarks/network.md
  - Keep your DDP job:
      - Tutorial: tutorial-run.md
      - Your script:
          - DDP or FSDP2: guide/run.md
          - guide/transformers.md
          - guide/lightning.md
          - guide/accelerate.md
      - Your run:
          - guide/run-resume.md
          - Failures and preemption: guide/run-failures.md
          - guide/versions.md
  - Train through the servers:
      - Tutorial: tutorial.md
      - NumPy, CuPy and JAX:
          - guide/quickstart.md
          - guide/client.md
          - guide/learning-rate.md
          - guide/partial-gradients.md
          - guide/jax.md
          - models.md
      - PyTorch:
          - Replace DDP: guide/from-ddp.md
          - DistributedOptimizer: guide/pytorch.md
          - guide/collectives.md
          - guide/optimizers.md
          - guide/frozen.md
          - guide/slow-links.md
      - Embedding tables:
          - guide/tables.md
          - guide/tables-pytorch.md
      - Training:
          - guide/asynchronous.md
          - guide/diloco.md
          - guide/keras.md
          - guide/federated.md
          - guide/precision.md
          - guide/checkpoints.md
          - guide/resuming.md
  - Both modes:
      - Jobs:
          - guide/launch.md
          - guide/machines.md
          - guide/gpus.md
          - guide/libraries.md
          - guide/locks.md
      - Inference:
          - guide/publish.md
          - guide/serving.md
          - guide/export.md
  - Operations:
      - operate/sizing.md
      - operate/start.md
      - operate/deploy.md
      - operate/security.md
      - operate/monitoring.md
      - operate/nodes.md
      - operate/backup.md
      - operate/disks.md
      - operate/troubleshooting.md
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
      - reference/commands.md
      - operate/limits.md
      - operate/kernels.md
      - glossary.md
      - repository/CHANGELOG.md
  - Internals:
      - internals/architecture.md
      - internals/flow-control.md
      - internals/consensus.md
      - internals/paxos.md
      - internals/tables.md
      - internals/publishing.md
      - internals/run.md
      - invariants.md
      - formats.md
      - testing.md
      - internals/extending.md
      - Decision records: adr/README.md
      - repository/CONTRIBUTING.md
