# The site of docs/, which `make docs` builds with Zensical. Fonts, styles and scripts are its own: it needs no network.
site_name: topokit
site_description: Communication topologies of decentralized deep learning
site_dir: build/site
use_directory_urls: false
nav:
  - Home: index.md
  - Tutorials:
      - Design a topology: tutorials/design.md
      - Compare algorithms for a paper: tutorials/compare.md
      - Train on a cluster: tutorials/cluster.md
      - Fine-tune across sites: tutorials/sites.md
  - Design and analyse:
      - Topologies: topologies.md
      - Analysis and plots: analysis.md
      - Optimal weights: weights.md
      - Learned topologies: learned.md
  - Run experiments:
      - Runs and sweeps: training.md
      - Your own model: own-model.md
      - Algorithms: algorithms.md
      - Methods and equations: methods.md
      - Five papers: papers.md
  - Use a cluster:
      - Choose a method: choose.md
      - Measure and plan: network.md
      - Your own training loop: gossip.md
      - Launch on several machines: launch.md
  - Train across sites:
      - Hugging Face and Lightning: callbacks.md
      - Outer steps for slow links: outer-steps.md
      - Sites that join and leave: elastic.md
      - Invitations, encryption and NAT: security.md
  - Reference:
      - Glossary: glossary.md
      - Command line: cli.md
      - Python API: python.md
      - Schedule file: schedule.md
      - Random rounds: draws.md
      - Size limits: limits.md
      - Architecture: architecture.md
  - Measurements:
      - Benchmarks: benchmarks.md
      - Reproductions: reproductions.md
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
            filters: ["!^_[^_]", "!^__post_init__$"]
            heading_level: 2
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_symbol_type_heading: true
            show_symbol_type_toc: true
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
