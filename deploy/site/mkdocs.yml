# The site that `make site` builds from the pages of this repository; scripts/build_site.py puts them together and says where they lie.
site_name: Roost
site_description: Routes inference requests to the worker that already holds the model
theme:
  name: material
  font: false # nothing is fetched from elsewhere
  icon: {logo: material/bird}
  features: [content.code.copy, navigation.indexes, navigation.sections, navigation.top, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal, toggle: {icon: material/weather-sunny, name: Light}}
plugins: [search]
use_directory_urls: false # they open from a disk, too; the search needs a server
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  links: {anchors: warn, unrecognized_links: warn}
nav:
  - Roost: README.md
  - Use it:
      - Getting started: docs/getting-started.md
      - Your models: docs/engines.md
      - Your clients: docs/clients.md
      - Concepts: docs/concepts.md
  - Run it:
      - Operating: docs/operations.md
      - Securing: docs/security.md
      - Upgrading: docs/upgrading.md
      - Kubernetes: docs/kubernetes.md
      - Images and boards: deploy/README.md
      - Gossip: docs/gossip.md
      - Reliability: docs/reliability.md
  - Look it up:
      - Commands: docs/commands.md
      - Settings: docs/configuration.md
      - API: docs/api.md
      - Metrics: docs/metrics.md
  - Why it is so:
      - Architecture: docs/architecture.md
      - A generation, step by step: docs/flow.md
      - Decisions: docs/decisions/README.md
      - Simulator: docs/simulator.md
      - Experiments: docs/experiments.md
  - Changes: CHANGELOG.md
  - Contributing: CONTRIBUTING.md
