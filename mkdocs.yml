# The manual. `mkdocs serve` shows it, and ./check builds it.
site_name: Millrace
site_dir: build/site
use_directory_urls: false  # the pages also open from disk
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from the network

extra_css: [manual.css]

markdown_extensions:
  - pymdownx.highlight:
      noclasses: true
  - pymdownx.superfences:
      relaxed_headers: true  # accepts the marks of tested blocks, as in `sh run`
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # GitHub's anchors

plugins:
  - search

nav:
  - Start:
      - index.md
      - install.md
      - upgrading.md
      - tutorial.md
      - hosts.md
      - large-models.md
      - slow-runs.md
      - choosing.md
      - migrating.md
  - Guide:
      - Interfaces: [parallelize.md, ddp.md, python.md, command-line.md, library.md]
      - Models: [loading-models.md, frozen-weights.md, batch-norm.md, dead-rows.md, precision.md]
      - Data: [data.md, tables.md, graph-data.md]
      - Runs: [checkpoints.md, predict.md, verify.md]
      - Parallelism: [schedules.md, rules.md, sharding.md, splitting.md, branches.md, planners.md]
      - Machines: [machines.md, devices.md, processes.md, recovery.md, cloud.md]
      - Speed: [profiling.md, replay.md, time-to-accuracy.md, tuning.md, emulation.md]
  - Reference:
      - python-api.md
      - keys.md
      - In detail:
          - conversion.md
          - reference/parallelize.md
          - reference/trainer.md
          - reference/weights.md
          - reference/datasets.md
          - reference/checkpoints.md
          - reference/parallelism.md
          - reference/machines.md
          - reference/gpus.md
          - reference/verification.md
          - reference/kernels.md
          - reference/tuning.md
      - formats.md
      - model-folder.md
      - schedule-language.md
      - compatibility.md
      - errors.md
      - limits.md
      - glossary.md
  - Methods:
      - methods.md
      - Pipelines: [methods/pipelines.md, methods/compression.md, methods/ppll.md, methods/dflop.md]
      - Data parallelism: [methods/data-parallel.md, methods/collectives.md]
      - Planning: [methods/planning.md, flexflow.md, methods/profiling.md]
      - Training: [methods/training.md, methods/muon.md, methods/eigenpro.md]
      - Graphs: [graph-networks.md, bgl.md]
      - Models: [methods/capsnet.md, methods/parareal.md, methods/spikepipe.md, methods/pipefusion.md]
      - Hardware: accelerators.md
  - Results:
      - performance.md
      - architectures.md
      - benchmarks.md
      - papers.md
      - scaling.md
