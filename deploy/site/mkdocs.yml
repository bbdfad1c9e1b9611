# Configuration for `make site`. scripts/build_site.py collects the pages and sets docs_dir and site_dir.
site_name: Roost
site_description: Routes inference requests to the worker that already holds the model
theme:
  name: material
  font: false # load no external fonts
  icon: {logo: material/bird}
  features: [content.code.copy, navigation.indexes, navigation.sections, navigation.top, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal, toggle: {icon: material/weather-sunny, name: Light}}
plugins: [search]
use_directory_urls: false # pages also open from disk; only search needs a server
markdown_extensions:
  - admonition
  - sane_lists # keeps the numbers of a list that continues after a heading
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  links: {anchors: warn, unrecognized_links: warn}
nav:
  - Roost: README.md
  - Guides:
      - Install: docs/install.md
      - Quickstart: docs/quickstart.md
      - A folder of GGUF files: docs/guides/gguf.md
      - vLLM on GPUs: docs/guides/vllm.md
      - Coding agents and Open WebUI: docs/guides/agents.md
      - A cluster for a team: docs/cluster.md
      - From Ollama or llama-swap: docs/guides/moving.md
      - A hub model on a desktop GPU: docs/guides/desktop-gpu.md
      - Evaluations and batches: docs/guides/background.md
      - Slow requests: docs/guides/slow-requests.md
      - Alerts: docs/dashboards.md
      - gRPC: docs/grpc.md
      - HTTP API: docs/http-api.md
      - Clients: docs/clients.md
      - Docker Compose: docs/compose.md
      - Deployment and Kubernetes: docs/deployment.md
      - Operations: docs/operations.md
      - Upgrading: docs/upgrading.md
  - Concepts:
      - Overview: docs/concepts.md
      - Choosing a mode: docs/modes.md
      - Scheduling: docs/scheduling.md
      - Models: docs/models.md
      - llama.cpp: docs/llama-cpp.md
      - Model servers: docs/servers.md
      - GPUs: docs/gpus.md
      - Model files: docs/storage.md
      - LoRA adapters: docs/adapters.md
      - Conversations: docs/conversations.md
      - Managing models and keys: docs/managing.md
      - Usage and history: docs/usage.md
      - Failover: docs/failover.md
      - Security: docs/security.md
      - Gossip: docs/gossip.md
      - Simulator and experiments: docs/simulator.md
      - Architecture: docs/architecture.md
  - Reference:
      - Commands: docs/commands.md
      - Configuration: docs/configuration.md
      - Model settings: docs/model-settings.md
      - Engine options: docs/options.md
      - vLLM and SGLang: docs/vllm.md
      - HTTP reference: docs/http-reference.md
      - gRPC API: docs/api.md
      - Metrics: docs/metrics.md
      - Benchmarks: docs/benchmarks.md
  - Changelog: CHANGELOG.md
  - Contributing: CONTRIBUTING.md
