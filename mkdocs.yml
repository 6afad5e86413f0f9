# The site of docs/, which `make docs` builds with Zensical. Fonts, styles and scripts are its own: it needs no network.
site_name: topokit
site_description: Communication topologies of decentralized deep learning
site_dir: build/site
use_directory_urls: false
# For developers only: the scripts that generate pages and pictures, and the description of the source code.
exclude_docs: |
  /*.py
  __pycache__/
  /architecture.md
extra_css: [style.css]
nav:
  - Home: index.md
  - Get started:
      - Install: install.md
      - Design a topology: tutorials/design.md
      - Compare algorithms for a paper: tutorials/compare.md
      - Train on a cluster: tutorials/cluster.md
      - Fine-tune across sites: tutorials/sites.md
  - Design topologies:
      - Analysis and plots: analysis.md
      - Mixing weights: weights.md
      - Learned topologies: learned.md
      - Gallery: gallery.md
      - Choose a topology: topologies.md
      - Your own topology: own-topology.md
      - Design for your own links: links.md
      - Rounds for other programs: export.md
  - Run experiments:
      - Five papers: papers.md
      - Algorithms: algorithms.md
      - Runs and sweeps: training.md
      - Your own model: own-model.md
  - Train in your own code:
      - Your own training loop: gossip.md
      - A hook for DDP: ddp.md
      - Hugging Face and Lightning: callbacks.md
      - Launch on several machines: launch.md
      - Outer steps for slow links: outer-steps.md
      - Unequal machines: unequal.md
      - The planner: planner.md
      - Measure a network: network.md
  - Train across sites:
      - Sites that join and leave: elastic.md
      - Ports, invitations and encryption: security.md
  - Notebooks:
      - Weights for your hosts: notebooks/hosts.md
      - The figures of a paper: notebooks/paper.md
  - Reference:
      - Results: results.md
      - Command line: cli.md
      - Python API:
          - Modules: python.md
          - topokit: api/topokit.md
          - topokit.convergence: api/topokit.convergence.md
          - topokit.kinds: api/topokit.kinds.md
          - topokit.learned: api/topokit.learned.md
          - topokit.network: api/topokit.network.md
          - topokit.pictures: api/topokit.pictures.md
          - topokit.registry: api/topokit.registry.md
          - topokit.skew: api/topokit.skew.md
          - topokit.topologies: api/topokit.topologies.md
          - topokit.trees: api/topokit.trees.md
          - topokit.weights.optimal: api/topokit.weights.optimal.md
          - topokit_trainer: api/topokit_trainer.md
          - topokit_trainer.ddp: api/topokit_trainer.ddp.md
          - topokit_trainer.gossip: api/topokit_trainer.gossip.md
          - topokit_trainer.elastic: api/topokit_trainer.elastic.md
          - topokit_trainer.callbacks: api/topokit_trainer.callbacks.md
          - topokit_trainer.runner.algorithms: api/topokit_trainer.runner.algorithms.md
      - Schedule file: schedule.md
      - Glossary: glossary.md
      - Bibliography: bibliography.md
      - Changelog: changelog.md
theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.top]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [., trainer]
          options:
            docstring_style: numpy
            docstring_section_style: list
            extensions: [docs/docstring_links.py, docs/stub_exports.py]
            filters: ["!^_[^_]", "!^__post_init__$"]
            heading_level: 2
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_source: true
            show_symbol_type_heading: true
            show_symbol_type_toc: true
markdown_extensions:
  - docs.mathml:MathML
  - docs.source_links:SourceLinks
  - pymdownx.arithmatex:
      generic: true
      block_syntax: [dollar]
      inline_syntax: [dollar]
  - pymdownx.highlight
  - pymdownx.snippets:
      check_paths: true
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
